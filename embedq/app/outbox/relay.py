"""The relay: a background service that polls an outbox and reports its state to the host."""

from __future__ import annotations

import logging
import os
import threading
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from embedq.app.backend import BackendHolder
from embedq.app.outbox.outbox import Outbox
from embedq.app.outbox.table import Table
from embedq.app.outbox.transfer import Transfer
from embedq.broker.backend import Backend
from embedq.broker.encoding import truncate_text
from embedq.clock import SystemClock
from embedq.errors import EmbedqError, OutboxNotAttached
from embedq.storage.read.outbox import HEARTBEAT_S, OutboxQueue, OutboxStatus
from embedq.support.locks import new_lock
from embedq.workers.supervision import supervised_thread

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

    def __init__(self, outbox: Outbox, holder: BackendHolder) -> None:
        self._outbox = outbox
        self._holder = holder
        self._backend: Backend = holder.backend
        self._stopped = False
        self._wakeup = threading.Event()
        #: Held while the relay has a connection.
        self._connected = new_lock()
        self._has_retried = False
        self._delay_s = _POLL_S
        self._report = OutboxStatus(outbox.name, 0)
        self._heartbeat_at = 0.0
        self._inserted_at = 0.0
        self._thread = supervised_thread(self._run, "embedq-outbox")

    def start(self) -> None:
        """Start the thread."""
        _running[self] = None
        self._thread.start()

    def stop(self) -> None:
        """Ask the thread to exit, and briefly wait for it to close its connection."""
        self._stopped = True
        self._wakeup.set()
        if self._thread.is_alive():
            self._thread.join(_STOP_TIMEOUT_S)

    def expect_commit(self) -> None:
        """Poll more often for a short time, because this process has inserted a row."""
        previous, self._inserted_at = self._inserted_at, _monotonic()
        if self._inserted_at - previous > _POLL_MIN_S and self._report.error is None:
            self._wakeup.set()

    @property
    def _is_active(self) -> bool:
        node = self._holder.current
        return not self._stopped and node is not None and node.backend is self._backend

    def _run(self) -> None:
        while self._is_active:
            try:
                with self._connected:
                    if not _forking:
                        self._outbox.connect(self._poll, is_relay=True)
            except EmbedqError as error:
                if self._is_active:
                    self._failed(error)
            self._sleep(self._delay_s)
        _running.pop(self, None)

    def _sleep(self, seconds: float) -> None:
        if self._wakeup.wait(seconds):
            self._wakeup.clear()

    def _poll(self, table: Table) -> None:
        """Relay rows until the relay stops or has to close its connection."""
        transfer = Transfer(self._holder, self._backend, table, self._outbox.name)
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
        while self._is_active and not _forking:
            again = transfer.move_batches()
            self._delay_s = _POLL_S
            if (now := _monotonic()) >= report_at:
                self._report_counts(table.counts(), transfer.full)
                report_at = now + max(_REPORT_S, _REPORT_SHARE * (_monotonic() - now))
            if now >= release_at and not transfer.release_keys(self._outbox.remember_ms):
                release_at = now + _RELEASE_S
            if not again and now < release_at:
                self._sleep(min(max(_POLL_MIN_S, _monotonic() - self._inserted_at), _POLL_S))

    def _failed(self, error: EmbedqError) -> None:
        self._delay_s = min(2 * self._delay_s, _RETRY_MAX_S)
        redact = self._backend.redact or str
        text = truncate_text(redact(str(error).replace("\nhint: ", "; ")))
        if text != self._report.error:
            _log.warning("outbox %r: the relay will retry: %s", self._outbox.name, text)
        with suppress(EmbedqError):  # the host is what has failed
            self._send(self._report.queues, text)

    def _report_counts(self, counts: list[OutboxQueue], full: set[str]) -> None:
        name = self._outbox.name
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
        self._report = OutboxStatus(self._outbox.name, self._backend.now_ms(), queues, error)
        self._heartbeat_at = 0.0
        self._backend.admin.outbox_report(self._report)
        self._heartbeat_at = _monotonic() + HEARTBEAT_S

    def wait_until_disconnected(self) -> None:
        """Wait until the thread has closed its connection because of a fork."""
        self._wakeup.set()
        if self._connected.acquire(timeout=_FORK_TIMEOUT_S):
            self._connected.release()


_running: dict[Relay, None] = {}
#: The threads that are about to fork.
_forking: set[int] = set()


def _before_fork() -> None:
    """Close the relays' connections.

    A child that inherits an open SQLite connection assumes that it holds the parent's file locks,
    even on connections that it opens itself, and can then corrupt the application's database.
    """
    _forking.add(threading.get_ident())
    for relay in list(_running):
        relay.wait_until_disconnected()


def _after_fork_in_child() -> None:
    _running.clear()
    _forking.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_before_fork,
        after_in_parent=lambda: _forking.discard(threading.get_ident()),
        after_in_child=_after_fork_in_child,
    )
