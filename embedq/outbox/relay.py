"""The relay: a background service that polls an outbox and reports its state to the host."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from embedq.broker.backend import Backend
from embedq.broker.puts.encoding import truncate_text
from embedq.clock import SystemClock
from embedq.errors import EmbedqError, OutboxNotAttached
from embedq.node.backend import BackendHolder
from embedq.outbox.outbox import Outbox
from embedq.outbox.table import Table
from embedq.outbox.transfer import Transfer
from embedq.platform.processes import register_at_fork
from embedq.storage.read.outbox import HEARTBEAT_S, OutboxQueue, OutboxStatus
from embedq.support.locks import new_lock
from embedq.workers.services import ServiceThread

_log = logging.getLogger("embedq.outbox")
_monotonic = SystemClock.monotonic

#: Half of this is the median delay of another process's commit. It determines the idle CPU time.
_POLL_S: Final = 0.075
#: After an insert in this process, the interval starts at this value and doubles with each poll.
_POLL_MIN_S: Final = 0.004
_RETRY_MAX_S: Final = 2.0
_REPORT_S: Final = 2.0
#: Counting a large backlog may take at most one part in this many of the relay's time.
_REPORT_SHARE: Final = 50
_RELEASE_S: Final = 10.0
_STOP_TIMEOUT_S: Final = 1.0
_FORK_TIMEOUT_S: Final = 10.0


class Relay:
    """The relay of one outbox for one run of the broker."""

    def __init__(self, outbox: Outbox, holder: BackendHolder, backend: Backend) -> None:
        self.outbox = outbox
        self._holder = holder
        self._backend = backend
        #: Held while the relay has a connection.
        self._connected = new_lock()
        self._has_retried = False
        self._delay_s = _POLL_S
        self._report = OutboxStatus(outbox.name, 0)
        self._heartbeat_at = 0.0
        self._inserted_at = 0.0
        self.thread = ServiceThread("embedq-outbox", self._run, stop_timeout_s=_STOP_TIMEOUT_S)

    def expect_commit(self) -> None:
        """Poll more often for a short time, because this process has inserted a row."""
        previous, self._inserted_at = self._inserted_at, _monotonic()
        if self._inserted_at - previous > _POLL_MIN_S and self._report.error is None:
            self.thread.wake()

    def _run(self, thread: ServiceThread) -> None:
        _running[self] = None
        try:
            while not thread.stopped:
                try:
                    with self._connected:
                        if not _forking:
                            self.outbox.connect(self._poll, is_relay=True)
                except EmbedqError as error:
                    if not thread.stopped:
                        self._failed(error)
                thread.wait(self._delay_s)
        finally:
            _running.pop(self, None)

    def _poll(self, table: Table) -> None:
        """Relay rows until the relay stops or has to close its connection."""
        transfer = Transfer(self._holder, self._backend, table, self.outbox.name)
        try:
            transfer.outbox_id()
        except OutboxNotAttached:
            if self._report.error is None or _monotonic() >= self._heartbeat_at:
                self._report = replace(self._report, queues=tuple(table.counts()))
            raise
        if not self._has_retried:
            table.retry_unreadable()
            self._has_retried = True
        report_at = release_at = 0.0
        while not (self.thread.stopped or _forking):
            again = transfer.move_batches()
            self._delay_s = _POLL_S
            if (now := _monotonic()) >= report_at:
                self._report_counts(table.counts(), transfer.full)
                report_at = now + max(_REPORT_S, _REPORT_SHARE * (_monotonic() - now))
            if now >= release_at and not transfer.release_keys(self.outbox.remember_ms):
                release_at = now + _RELEASE_S
            if not again and now < release_at:
                self.thread.wait(min(max(_POLL_MIN_S, _monotonic() - self._inserted_at), _POLL_S))

    def _failed(self, error: EmbedqError) -> None:
        self._delay_s = min(2 * self._delay_s, _RETRY_MAX_S)
        redact = self._backend.redact or str
        text = truncate_text(redact(str(error).replace("\nhint: ", "; ")))
        if text != self._report.error:
            _log.warning("outbox %r: the relay will retry: %s", self.outbox.name, text)
        with suppress(EmbedqError):  # the host is what has failed
            self._send(self._report.queues, text)

    def _report_counts(self, counts: list[OutboxQueue], full: set[str]) -> None:
        name = self.outbox.name
        if self._report.error is not None:
            _log.info("outbox %r: the relay has recovered", name)
        for queue in full - {each.queue for each in self._report.queues if each.full}:
            _log.warning(
                "outbox %r: queue %r is full, so its rows remain in the outbox; let the consumers "
                "catch up, or increase max_length",
                name,
                queue,
            )
        self._send(tuple(replace(each, full=each.queue in full) for each in counts), None)

    def _send(self, queues: tuple[OutboxQueue, ...], error: str | None) -> None:
        previous = self._report
        if (queues, error) == (previous.queues, previous.error) and (
            _monotonic() < self._heartbeat_at
        ):
            return
        self._report = OutboxStatus(self.outbox.name, self._backend.now_ms(), queues, error)
        self._heartbeat_at = 0.0
        self._backend.admin.outbox_report(self._report)
        self._heartbeat_at = _monotonic() + HEARTBEAT_S

    def wait_until_disconnected(self, deadline: float) -> None:
        """Wait until the thread has closed its connection because of a fork."""
        self.thread.wake()
        if self._connected.acquire(timeout=max(0.0, deadline - _monotonic())):
            self._connected.release()


class Relays:
    """The service that runs one relay for each outbox during one run of the broker."""

    def __init__(
        self, holder: BackendHolder, backend: Backend, outboxes: Callable[[], Iterable[Outbox]]
    ) -> None:
        self._holder = holder
        self._backend = backend
        self._outboxes = outboxes
        self._relays: dict[str, Relay] = {}
        self._stopped = False

    def start(self) -> None:
        """Start the relays that are missing, and stop those of replaced outboxes."""
        with self._holder.lock:
            for name in self._relays.keys() - {outbox.name for outbox in self._outboxes()}:
                self._relays.pop(name).thread.stop()
            for outbox in self._outboxes():
                previous = self._relays.get(outbox.name)
                if previous is not None and previous.outbox is outbox:
                    continue
                if previous is not None:
                    previous.thread.stop()
                relay = self._relays[outbox.name] = Relay(outbox, self._holder, self._backend)
                if not self._stopped:  # otherwise `stop` has missed this relay
                    relay.thread.start()

    def stop(self) -> None:
        """Stop the relays, and briefly wait for them to close their connections."""
        deadline = _monotonic() + (0 if self._stopped else _STOP_TIMEOUT_S)
        self._stopped = True
        relays = list(self._relays.values())
        for relay in relays:
            relay.thread.stop(0)
        for relay in relays:
            relay.thread.stop(max(0.0, deadline - _monotonic()))

    def expect_commit(self) -> None:
        """See `Relay.expect_commit`."""
        for relay in list(self._relays.values()):
            relay.expect_commit()


_running: dict[Relay, None] = {}
#: The threads that are about to fork.
_forking: set[int] = set()


def _before_fork() -> None:
    """Close the relays' connections.

    A child that inherits an open SQLite connection assumes that it holds the parent's file locks,
    even on connections that it opens itself, and can then corrupt the application's database.
    """
    _forking.add(threading.get_ident())
    deadline = _monotonic() + _FORK_TIMEOUT_S
    for relay in list(_running):
        relay.wait_until_disconnected(deadline)


def _after_fork_in_child() -> None:
    _running.clear()
    _forking.clear()


register_at_fork(
    before=_before_fork,
    after_in_parent=lambda: _forking.discard(threading.get_ident()),
    after_in_child=_after_fork_in_child,
)
