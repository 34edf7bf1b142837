"""Runs the application's `on_response` and `on_delivery` callbacks outside the listener thread."""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from queue import Empty, Queue
from typing import Final, Literal

from embedq.net import Site
from embedq.support.locks import new_lock

_log = logging.getLogger("embedq.net")
_MAX_THREADS: Final = 32
#: The limit for one connection's unfinished calls, and the size of a call without its payload.
_BACKLOG_BYTES, _CALL_BYTES = 8 << 20, 1 << 10
#: The time limits for a coroutine, and for the calls that remain when the listener stops.
_TIMEOUT_S, _STOP_TIMEOUT_S = 30.0, 1.0
_POLL_S: Final = 0.05
ReplyKind = Literal["response", "ack", "nack", "unmatched"]


@dataclass(frozen=True, slots=True)
class Reply:
    """A consumer's Response or Delivery frame. docs/protocols/tmq.md describes the fields."""

    kind: ReplyKind
    channel: str
    content_type: int
    payload: bytes
    user: str
    message_id: bytes
    producer: bytes
    consumer: bytes


class CallbackRunner:
    """Calls a function on daemon threads, one call at a time for each connection."""

    def __init__(self, site: Site, name: str, function: Callable[[Reply], object]) -> None:
        self._site, self._name, self._function = site, name, function
        self._count = partial(site.count, name)
        self._lock = new_lock()
        self._backlogs: dict[object, deque[tuple[Reply, Callable[[], object] | None]]] = {}
        self._sizes: Counter[object] = Counter()
        # In Python 3.11, `SimpleQueue.get` can miss its timeout, and an idle thread would remain.
        self._ready: Queue[object] = Queue()  # Connections that wait for a thread.
        self._threads = self._size = 0
        self._watcher: asyncio.Task[None] | None = None
        self._is_stopped = False

    def submit(self, key: object, reply: Reply, then: Callable[[], object] | None = None) -> None:
        """Queue a call for a connection. A true result runs `then` on the listener thread."""
        with self._lock:
            if self._sizes[key] < _BACKLOG_BYTES and self._size < _BACKLOG_BYTES * _MAX_THREADS:
                self._backlogs.setdefault(key, deque()).append((reply, then))
                if len(self._backlogs[key]) == 1:
                    self._ready.put(key)
                self._sizes[key] += _CALL_BYTES + len(reply.payload)
                self._size += _CALL_BYTES + len(reply.payload)
            else:
                self._count("skipped")
                if self._site.counts[self._name, "skipped"] == 1:
                    text = "%s of %s is too slow, so calls are skipped; make it return sooner"
                    _log.warning(text, self._name, self._site.url)
            if self._threads < min(len(self._backlogs), _MAX_THREADS):
                with suppress(RuntimeError):  # No thread is available; the next call retries.
                    threading.Thread(target=self._work, name="embedq-tmq", daemon=True).start()
                    self._threads += 1
        if self._watcher is None or self._watcher.done():
            self._watcher = self._site.network.start(self._watch_for_stop())

    def _work(self) -> None:
        """Serve the connections in rotation, until none has been ready for `_POLL_S`."""
        while not self._is_stopped:
            try:
                self._call_next(self._ready.get(timeout=_POLL_S))
            except Empty:
                with self._lock:
                    if self._ready.empty():
                        self._threads -= 1
                        return

    def _call_next(self, key: object) -> None:
        reply, then = self._backlogs[key][0]  # A call stays in its backlog while it runs.
        try:
            result = self._function(reply)
            if inspect.isawaitable(result):
                result = self._run_on_handler_loop(result)
            then = then and (then if result else partial(self._count, "rejected"))
        except BaseException:  # noqa: BLE001  # includes CancelledError and SystemExit
            _log.exception("%s of %s failed for %r", self._name, self._site.url, reply.message_id)
            then = partial(self._count, "failed")
        if then is not None:
            with suppress(RuntimeError):  # The listener's loop is closed.
                self._site.network.post(partial(self._site.run_callback, then))
        with self._lock:
            self._backlogs[key].popleft()
            self._sizes[key] -= _CALL_BYTES + len(reply.payload)
            self._size -= _CALL_BYTES + len(reply.payload)
            if self._backlogs[key]:
                self._ready.put(key)
            else:
                del self._backlogs[key], self._sizes[key]

    def _run_on_handler_loop(self, call: Awaitable[object]) -> object:
        future = asyncio.run_coroutine_threadsafe(_await(call), self._site.network.handler_loop())
        try:
            return future.result(_TIMEOUT_S)
        finally:
            future.cancel()

    async def _watch_for_stop(self) -> None:
        """Run while calls are unfinished, so that a stop waits for them for a limited time."""
        remaining_s = _STOP_TIMEOUT_S
        while self._backlogs and remaining_s > 0:
            await asyncio.sleep(_POLL_S)
            remaining_s -= _POLL_S if self._site.is_draining else 0
        with self._lock:
            unfinished = sum(map(len, self._backlogs.values()))
            self._is_stopped = unfinished > 0
        if unfinished:
            text = "%s stopped with %d unfinished call(s) of %s; make the callback return sooner"
            _log.warning(text, self._site.url, unfinished, self._name)


async def _await(result: Awaitable[object]) -> object:
    try:
        return await result
    except SystemExit as error:  # It would end the application's event loop.
        raise RuntimeError("the callback raised SystemExit") from error
