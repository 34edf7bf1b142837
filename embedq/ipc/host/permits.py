"""The progress of a client that prefetches without a progress table.

A message counts as running from its permit until the client reports its ack or returns the permit.
The host grants a permit as a local consumer starts a message: it records the start, and then
checks the recall counters. See `client.permits` for the other side.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from embedq.broker.claims.prefetched import MemoryProgress
from embedq.broker.claims.ready import PRIORITY_LEVELS
from embedq.broker.dispositions import UNSTARTED
from embedq.broker.state import Lease
from embedq.clock import SystemClock
from embedq.ipc import protocol
from embedq.support.wakeup import Wakeup

if TYPE_CHECKING:
    from embedq.broker.engine import Engine
    from embedq.ipc.host.calls import Respond
    from embedq.ipc.host.session import Reports, Session, SessionLease

#: Seconds to wait for a report. After that, the messages with a permit count as running.
REPORT_TIMEOUT_S: Final = 1.0


class ReportedProgress(MemoryProgress):
    """The `ProgressSource` of one session. That protocol and `refresh` are thread-safe."""

    def __init__(self, engine: Engine, session: Session, respond: Respond) -> None:
        self._engine = engine
        self._session = session
        self._respond = respond
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        #: The leases with a permit that no recall has reached, by counter.
        self._permitted: dict[int, SessionLease] = {}
        self._last_number = 0
        #: For each `ReportWanted` that a thread waits for: that thread's signal.
        self._waits: dict[int, Wakeup] = {}
        #: The time until which callers wait for the oldest report that is missing, or 0.
        self._deadline = 0.0

    def grant(self, held: SessionLease) -> bool:
        """Grant a permit, unless the message has expired or was recalled after its claim."""
        lease, now = held.lease, self._engine.now_ms()
        if lease.outcome is not UNSTARTED:  # the request was resent
            return lease.outcome is None and lease.is_held
        expires = lease.message.expires
        if self._is_recalled(held) or (expires is not None and expires <= now):
            return False
        lease.outcome = None
        self._permitted[lease.counter] = held
        if self._is_recalled(held):  # that recall may not have seen the permit
            lease.outcome = UNSTARTED
            return False
        if lease.times is not None:
            lease.times = (now, 0)  # until the client reports its own
        return True

    def _is_recalled(self, held: SessionLease) -> bool:
        lease = held.lease
        priority = lease.message.priority
        if priority not in range(PRIORITY_LEVELS):  # the checksum does not cover this column
            priority = 0
        counters = self._engine.recalls.row(lease.group.queue.id)
        return counters[priority] != held.recalls[priority] or not lease.is_held

    def on_report(self, report: protocol.Report) -> int:
        """Record a report, and return the number of permits that it gets. Idempotent."""
        for ack in report.acks:
            held = self._find(ack.counter)
            if held is not None and held.lease.outcome is None and ack.what == protocol.ACK_CODE:
                held.lease.times = ack.times
                held.lease.outcome = protocol.disposition_from_wire(ack)
        for held in filter(None, map(self._find, report.returned)):
            if held.lease.outcome is None:
                held.lease.outcome = UNSTARTED
        if report.answers:
            self._deadline = 0.0
            for number in [each for each in self._waits if each <= report.answers]:
                self._waits.pop(number).set()
        for count, held in enumerate(map(self._find, report.wanted)):
            if held is None or not self.grant(held):
                return count
        return len(report.wanted)

    def _find(self, counter: int) -> SessionLease | None:
        """Return a lease of this source. That excludes the leases of earlier hosts."""
        held = self._session.leases.get(counter)
        is_own = held is not None and held.lease.prefetched_by is self
        return held if is_own and counter not in self._session.settling else None

    def forget(self, counters: Sequence[int]) -> None:
        """Discard the permits of leases that have ended."""
        for counter in counters:
            self._permitted.pop(counter, None)

    def withdraw_recalled(self) -> None:
        """Ask the client to return the permits of recalled messages, without waiting."""
        recalled = [
            counter
            for counter, held in self._permitted.items()
            if held.lease.outcome is None and self._is_recalled(held)
        ]
        if recalled:
            self.forget(recalled)
            self._ask(recalled)

    def refresh(self, leases: Sequence[Lease]) -> Callable[[], object] | None:
        """Ask for the acks and unused permits. A client that has missed a deadline is skipped."""
        counters = [lease.counter for lease in leases if lease.outcome is None]
        if not counters or not self._session.is_connected or threading.get_ident() == self._thread:
            return None
        now = SystemClock.monotonic()
        deadline = self._deadline = self._deadline or now + REPORT_TIMEOUT_S
        if deadline <= now:
            return None
        answered = Wakeup()
        with suppress(RuntimeError):  # the server has stopped
            self._loop.call_soon_threadsafe(self._ask, counters, answered)
            return lambda: answered.wait(deadline - SystemClock.monotonic())
        return None

    def _ask(self, counters: list[int], answered: Wakeup | None = None) -> None:
        self._last_number += 1
        if answered is not None:
            self._waits[self._last_number] = answered
        self._respond(self._session, protocol.ReportWanted(self._last_number, counters))
        if not self._session.is_connected:
            self.end_waits()

    def end_waits(self) -> None:
        """Stop waiting for reports, because the connection on which they were wanted has ended."""
        self._deadline = 0.0
        while self._waits:
            self._waits.popitem()[1].set()


class RemotePrefetching:
    """The `ReportedProgress` of all sessions. Runs on the server thread."""

    def __init__(self, engine: Engine, respond: Respond) -> None:
        self._engine = engine
        self._respond = respond
        self._loop = asyncio.get_running_loop()
        self._sources: set[ReportedProgress] = set()
        #: Whether there was a recall after the last `withdraw_recalled`.
        self.has_recall = False
        engine.recalls.on_recall = self._on_recall

    def source_of(self, session: Session) -> Reports:
        """Return the progress of a session, creating it on first use."""
        if session.reported is None:
            source = session.reported = ReportedProgress(self._engine, session, self._respond)
            self._sources.add(source)
            self._engine.prefetched.remote[source] = source.refresh
            session.on_end = partial(self._remove, source)
        return session.reported

    def _remove(self, source: ReportedProgress) -> None:
        self._sources.discard(source)
        self._engine.prefetched.remote.pop(source, None)
        source.end_waits()

    def _on_recall(self) -> None:
        """Schedule `withdraw_recalled`. Called on any thread."""
        if self._sources and not self.has_recall:
            self.has_recall = True
            with suppress(RuntimeError):  # the server has stopped
                self._loop.call_soon_threadsafe(self.withdraw_recalled)

    def withdraw_recalled(self) -> None:
        """Ask the clients to return the permits of recalled messages."""
        self.has_recall = False
        for source in self._sources:
            source.withdraw_recalled()
