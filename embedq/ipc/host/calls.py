"""Calls and events: what a client asks for by name, and what it is told unasked.

Knows: that calls run on threads of their own, that events may be dropped for a slow client.
Does not know: what a call does, sockets.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from embedq.errors import EmbedqError, InvalidOption, InvalidPayload
from embedq.events import Notice
from embedq.ipc import protocol
from embedq.ipc.protocol import WORKER_DIED, WorkerExit
from embedq.ipc.rpc import Handler, OnProgress

if TYPE_CHECKING:
    from embedq.broker.desk import Desk
    from embedq.ipc.host.session import Session

_log = logging.getLogger("embedq.ipc")

#: Threads for calls: none of them is on the way of a message. Beside them is one for all calls of
#: which a host does one at a time.
_CALL_THREADS: Final = 4

#: Bytes up to which the answer of any call is kept, should the client ask again. A larger one is
#: kept where the call must not be done twice; a thousand large answers of others would add up.
_MAX_CACHED_BYTES: Final = 4 << 10

_NIL: Final = msgspec.msgpack.encode(None)


OnWorkerExit = Callable[[WorkerExit], object]


class Respond(Protocol):
    """Lets an answer wait for the end of the loop's turn."""

    def __call__(self, session: Session, response: protocol.Response, size: int = 64) -> None:
        """Take an answer of about `size` bytes."""


class CallHandler:
    """The calls and the events of all sessions, on the loop of their server."""

    def __init__(
        self,
        engine: Desk,
        handlers: Mapping[str, Handler],
        on_worker_exit: OnWorkerExit,
        respond: Respond,
    ) -> None:
        self._engine = engine
        self._handlers = handlers
        self._on_worker_exit = on_worker_exit
        self._respond = respond
        self._loop = asyncio.get_running_loop()
        self._executor = ThreadPoolExecutor(_CALL_THREADS, "embedq-call")
        self._serial_executor = ThreadPoolExecutor(1, "embedq-read")

    def close(self) -> None:
        """Let no call begin any more."""
        for threads in (self._executor, self._serial_executor):
            threads.shutdown(wait=False, cancel_futures=True)

    async def call(self, session: Session, request: protocol.Call) -> None:
        """Do a call, on another thread, and answer with what it returned."""
        n = request.n
        cached = session.cached_result(n)
        response = cached if isinstance(cached, bytes) else None
        if response is None:
            handler = self._handler(request)
            loop = self._loop

            def progress(done: int, total: int) -> None:
                frame = protocol.CallProgress(n, done, total)
                _call_soon(loop, self._respond, session, frame)

            args = bytes(request.args)
            response = await loop.run_in_executor(
                self._executor_for(handler), handler, args, progress
            )
            if len(response) <= _MAX_CACHED_BYTES or not is_idempotent(handler):
                session.cache_result(n, response)
        self._respond(session, protocol.CallResult(n, msgspec.Raw(response)), 64 + len(response))

    def _handler(self, request: protocol.Call) -> Handler:
        if request.verb == WORKER_DIED:
            self._report_exit(request)
            return _return_nil
        handler = self._handlers.get(request.verb)
        if handler is None:
            raise InvalidOption(f"this host knows no call {request.verb!r}")
        return handler

    def _executor_for(self, handler: Handler) -> ThreadPoolExecutor:
        return self._serial_executor if is_serialized(handler) else self._executor

    def _report_exit(self, request: protocol.Call) -> None:
        try:
            report = msgspec.msgpack.decode(request.args, type=WorkerExit)
        except msgspec.MsgspecError as error:
            raise InvalidPayload(f"arguments of {WORKER_DIED}: {error}") from error
        self._on_worker_exit(report)

    def subscribe(self, session: Session, request: protocol.Subscribe) -> None:
        """Tell a session of the events of these names, and of no others."""
        wanted = set(request.names)
        for name in set(session.subscriptions) - wanted:
            session.subscriptions.pop(name)()
        for name in wanted - set(session.subscriptions):
            try:
                unsubscribe = self._engine.events.on(
                    name, lambda notice: self._on_event(session, notice)
                )
            except EmbedqError as error:
                _log.warning("session %s cannot listen: %s", session.name, error)
                continue
            session.subscriptions[name] = unsubscribe

    def _on_event(self, session: Session, notice: Notice) -> None:
        """Pass an event on. Called on the thread of the events."""
        fields = msgspec.to_builtins(dict(notice.fields), enc_hook=str)
        frame = protocol.Event(notice.name, notice.at, fields)
        _call_soon(self._loop, self._send_event, session, frame)

    def _send_event(self, session: Session, frame: protocol.Event) -> None:
        if session.is_backpressured:
            session.dropped_events += 1
        else:
            texts = [value for value in frame.fields.values() if isinstance(value, str)]
            self._respond(session, frame, 256 + sum(map(len, texts)))


def is_idempotent(handler: Handler) -> bool:
    """Whether a call may be done again when nobody knows its answer any more; see `once`."""
    return bool(getattr(handler, "idempotent", False))


def is_serialized(handler: Handler) -> bool:
    """Whether a host does one such call at a time; see `in_turn`."""
    return bool(getattr(handler, "serialized", False))


def _return_nil(_: bytes, __: OnProgress) -> bytes:
    return _NIL


def _call_soon(
    loop: asyncio.AbstractEventLoop, callback: Callable[..., object], *args: Any
) -> None:  # noqa: ANN401
    """Call something on the loop, from another thread. One that has ended does not matter."""
    try:
        loop.call_soon_threadsafe(callback, *args)
    except RuntimeError:
        _log.debug("the server has closed before something could be passed on")
