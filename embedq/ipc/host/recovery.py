"""Recovery of leases after a client exits or the host changes."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from embedq.broker.aio import settle_crashed
from embedq.broker.claims.leases import RecoveredLease, RecoveredLeases
from embedq.broker.claims.prefetched import outcomes_of
from embedq.broker.core import BarrierTask, ExclusiveOpsTask
from embedq.broker.dispositions import (
    ACK,
    RELEASED,
    UNSTARTED,
    Disposition,
    Nack,
    Rejected,
    Released,
    timeout_rejection,
)
from embedq.broker.engine import Engine
from embedq.broker.monitoring.failure_log import log_kill
from embedq.broker.recovery.crash_reports import crash_summary, describe_crash
from embedq.broker.recovery.idempotence import RequestLog
from embedq.broker.recovery.lease_recovery import PresentedLease, ReissueTask, left_open
from embedq.broker.settlement.settle import Settlement
from embedq.broker.state import Lease
from embedq.envelope.lifecycle import Outcome
from embedq.errors import EmbedqError, StoreFailed
from embedq.ipc import protocol, runtime_dir
from embedq.ipc.host.session import Session, SessionLease
from embedq.ipc.progress.shared_recalls import remove_recalls, share_recalls
from embedq.ipc.progress.table import RECORD_SUFFIXES, SUFFIX, Progress, owner_pid
from embedq.ipc.protocol import KILLED_FOR_TIMEOUT, REPORTED_SLOT, WorkerExit
from embedq.message import ErrorInfo
from embedq.storage.ops import CloseSession, OpenSession, StopAwaiting, UnlinkParent
from embedq.storage.rows import CrashReport, DeliveryRow

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
_log = logging.getLogger("embedq.ipc")
#: Seconds to wait for an exit report before each check that the supervisor is still present.
_REPORT_TIMEOUT_S: Final = 0.3
#: The longest wait for the report of a supervisor that is present but blocked.
_BLOCKED_SUPERVISOR_S: Final = 10.0
#: Seconds between attempts to move the recall counters to shared memory.
_SHARE_RETRY_S: Final = 1.0
#: Limit on stored reports, which can arrive for sessions that do not exist.
_MAX_REPORTS: Final = 256
#: Limit on the message IDs in a `worker_died` event.
_MAX_EVENT_IDS: Final = 5


class DeliverySummary(NamedTuple):
    """The seqs of an ended session's running deliveries, and the number of released ones."""

    started: list[int]
    released: int


class OrphanedDeliveries(NamedTuple):
    """The deliveries of an ended session, classified by how they are settled.

    Attributes:
        pairs: The disposition of each delivery that is not in `crashed`.
        crashed: Deliveries whose handlers may have crashed the process.
        timed_out: Deliveries in `pairs` that count as an attempt but not as a crash.
        released: The number of deliveries in `pairs` that are released.
    """

    pairs: list[tuple[Lease, Disposition]]
    crashed: list[Lease]
    timed_out: list[Lease]
    released: int

    @property
    def started(self) -> list[Lease]:
        """The deliveries that were in progress when the session ended."""
        return [*self.crashed, *self.timed_out]

    def summary(self) -> DeliverySummary:
        """Return the figures for an event."""
        return DeliverySummary([lease.seq for lease in self.started], self.released)


def classify_deliveries(
    session: Session, epoch: int, cause: ErrorInfo, report: WorkerExit | None = None
) -> OrphanedDeliveries:
    """Decide how to settle a session's deliveries. `cause` is stored with failed attempts."""
    progress = session.progress(epoch)
    session.load_times([held.lease for held in session.leases.values()])
    pairs: list[tuple[Lease, Disposition]] = []
    crashed: list[Lease] = []
    timed_out: list[Lease] = []
    released = 0
    for counter, held in session.leases.items():
        known = held.lease.outcome if held.slot == REPORTED_SLOT else session.results.get(counter)
        disposition = known or _disposition(held, progress.get(counter), cause, report)
        if disposition is not None:
            pairs.append((held.lease, disposition))
            released += isinstance(disposition, Released)
            if (
                isinstance(disposition, Nack | Rejected)
                and disposition.outcome is Outcome.TIMED_OUT
            ):
                timed_out.append(held.lease)
        elif held.lease.is_held:
            crashed.append(held.lease)
    return OrphanedDeliveries(pairs, crashed, timed_out, released)


def _disposition(
    held: SessionLease, progress: Progress | None, cause: ErrorInfo, report: WorkerExit | None
) -> Disposition | None:
    """Return a delivery's disposition, or None if it counts as a crash."""
    if progress is None:
        return RELEASED if held.lease.prefetched_by is None else UNSTARTED
    if progress is Progress.DONE:
        return ACK
    if progress is Progress.FAILED:
        text = f"the attempt ended, but its result or error was lost: {cause.message}"
        return Nack(ErrorInfo.capped(cause.type, text, cause.traceback))
    if held.for_listener or progress is Progress.LISTENER:
        # A network client had the message, so it cannot have crashed the process.
        return Nack(cause, 0.0, Outcome.TIMED_OUT)
    return _killed_disposition(held.lease, report)


def _killed_disposition(lease: Lease, report: WorkerExit | None) -> Disposition | None:
    """Return the disposition of a running delivery if its supervisor killed the worker."""
    if report is None or not report.killed_for:
        return None
    if report.killed_for == KILLED_FOR_TIMEOUT:
        return timeout_disposition(lease, timeout_error(report.timeout_s), report)
    return RELEASED


def timeout_disposition(
    lease: Lease, error: ErrorInfo, policy: WorkerExit | protocol.HandlerTimeout
) -> Disposition:
    """Return the disposition of an attempt that has timed out, if its process cannot settle it."""
    if policy.gives_up:
        return timeout_rejection(error, "host")
    delays = policy.delays_s
    delay_s = delays[min(lease.attempt, len(delays)) - 1] if delays else 0.0
    return Nack(error, delay_s, Outcome.TIMED_OUT)


def timeout_error(seconds: float) -> ErrorInfo:
    """Return the error for a handler whose process was killed after a timeout."""
    text = (
        f"the handler exceeded its timeout of {seconds:g} seconds and did not respond to an "
        "exception or SIGTERM, so its worker process was killed"
    )
    return ErrorInfo.capped("Timeout", text)


class SessionCleanup:
    """Settles the leases of sessions that have ended.

    `is_present` returns whether the supervisor with a given token can still send an exit report.
    """

    def __init__(self, engine: Engine, folder: Path, is_present: Callable[[bytes], bool]) -> None:
        self._engine = engine
        self._is_present = is_present
        self._folder = folder
        self.progress_dirs = [folder, *runtime_dir.progress_dirs(engine.path)]
        self._loop = asyncio.get_running_loop()
        self._reports: dict[bytes, asyncio.Future[WorkerExit]] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._recovered_rows: list[DeliveryRow] | None = None
        self._recalls_retry: asyncio.TimerHandle | None = None
        self._share_recalls()

    def _share_recalls(self) -> None:
        """Move the recall counters to shared memory, and repeat that until it succeeds."""
        try:
            share_recalls(self._engine.recalls, self._folder, self._engine.store.epoch)
        except OSError as error:
            if self._recalls_retry is None:
                _log.info("cannot share recall counters yet, which limits prefetching: %s", error)
            self._recalls_retry = self._loop.call_later(_SHARE_RETRY_S, self._share_recalls)

    def close(self) -> None:
        """Cancel running tasks. The engine handles the remaining leases when it closes."""
        for task in self._tasks:
            task.cancel()
        if self._recalls_retry is not None:
            self._recalls_retry.cancel()
        self._engine.recalls.retire()
        self._engine.recalls.unmap()
        with suppress(OSError):  # the next host removes the file
            remove_recalls(self._folder)

    def add_report(self, report: WorkerExit) -> None:
        """Store a supervisor's exit report for `after_exit`."""
        future = self._report_future(report.session)
        if not future.done():
            future.set_result(report)

    def _report_future(self, token: bytes) -> asyncio.Future[WorkerExit]:
        report = self._reports.get(token)
        if report is None:
            report = self._reports[token] = self._loop.create_future()
            while len(self._reports) > _MAX_REPORTS:
                del self._reports[next(iter(self._reports))]
        return report

    async def _wait_for_report(self, session: Session) -> WorkerExit | None:
        """Return a worker's exit report, or None if its supervisor is gone or blocked.

        Only the report distinguishes a kill from a crash, so the leases are renewed meanwhile.
        """
        if session.supervisor is None:
            return None
        deadline = self._loop.time() + _BLOCKED_SUPERVISOR_S
        while True:
            report = self._report_future(session.token)
            await asyncio.wait([report], timeout=_REPORT_TIMEOUT_S)
            if report.done():
                return report.result()
            if not self._is_present(session.supervisor) or self._loop.time() >= deadline:
                return None

    async def after_exit(self, session: Session) -> None:
        """Settle the leases of a client process that exited, and emit `worker_died`."""
        try:
            await self._settle_exit(session)
        finally:
            session.is_exiting = False

    async def _settle_exit(self, session: Session) -> None:
        recovered = self._recovered_summary(session)
        report = await self._wait_for_report(session)
        self._reports.pop(session.token, None)
        crash = CrashReport(pid=session.pid or None)
        if report is not None:
            crash = crash._replace(code=report.code, fatal=report.fatal, frames=report.frames)
            # The parent has survived. Record that before a claim can see the suspects.
            with suppress(EmbedqError):  # a failure must not prevent the settlement
                await self._engine.arun(ExclusiveOpsTask([UnlinkParent(session.id)]))
        cause = describe_crash(crash, "worker")
        if report is not None and report.killed_for == KILLED_FOR_TIMEOUT:
            cause = timeout_error(report.timeout_s)
        orphans = await self._settle(session, cause, report)
        for lease, outcome in orphans.pairs:
            is_timeout = isinstance(outcome, Nack) and outcome.outcome is Outcome.TIMED_OUT
            if report is not None and is_timeout and not 0 < lease.max_attempts <= lease.attempt:
                log_kill(
                    self._engine,
                    lease.group,
                    lease.seq,
                    lease.max_attempts,
                    attempt=lease.attempt,
                    timeout_s=report.timeout_s,
                )
        started, released = recovered or orphans.summary()
        self._remove_progress_table(session)
        await self._engine.arun(ExclusiveOpsTask([CloseSession(session.id, is_crash=True)]))
        if report is not None and report.was_requested and not started:
            return  # a clean exit whose Bye frame the host did not read in time
        self._engine.events.emit(
            "worker_died",
            worker=session.name,
            pid=session.pid,
            cause=crash_summary(cause),
            rss=0 if report is None else report.rss,
            started=len(started),
            released=released,
            messages=[self._engine.ids.encode(seq) for seq in started[:_MAX_EVENT_IDS]],
        )

    def _recovered_summary(self, session: Session) -> DeliverySummary | None:
        """Summarize the deliveries of a session that never reconnected to this host.

        They are read from the store, because the engine loads their leases lazily. Returns None
        for other sessions.
        """
        recovered = self._engine.recovered_leases
        if recovered is None or not session.recovering:
            return None
        if self._recovered_rows is None:  # one scan serves all sessions
            try:
                self._recovered_rows = left_open(self._engine)
            except EmbedqError as error:
                _log.warning("cannot count the deliveries of %s: %s", session, error)
                return None
        rows = [row for row in self._recovered_rows if row.session == session.id]
        progress = session.progress_of_rows(rows)
        running = {Progress.STARTED, Progress.LISTENER}
        started = [row.seq for row, state in zip(rows, progress, strict=True) if state in running]
        return DeliverySummary(
            recovered.interrupted.get(session.id, []) + started,
            progress.count(None) + recovered.released.get(session.id, 0),
        )

    async def after_timeout(self, session: Session, grace_s: float) -> None:
        """Settle the leases of a client that did not reconnect, and emit `client_lost`."""
        text = f"{session} was suspended or disconnected and did not reconnect within {grace_s} s"
        recovered = self._recovered_summary(session)
        orphans = await self._settle(session, ErrorInfo.capped("ClientLost", text))
        started, released = recovered or orphans.summary()
        self._engine.events.emit(
            "client_lost",
            client=session.name,
            pid=session.pid,
            seconds=grace_s,
            started=len(started),
            released=released,
        )

    async def stop_awaiting(self, session: Session) -> None:
        """Record that later hosts need not wait for a session that this host has ended."""
        if session.table_path is None:
            await self._engine.arun(ExclusiveOpsTask([StopAwaiting(session.id)]))

    async def settle_late(self, session: Session) -> None:
        """Settle a recovered lease that was loaded after its session ended."""
        cause = session.cause or ErrorInfo.capped("ClientLost", f"{session} has disconnected")
        await self._settle(session, cause)

    async def after_drop(self, session: Session, text: str) -> None:
        """Settle the leases of a session that the host dropped."""
        cause = ErrorInfo.capped("ClientDropped", f"{session} was dropped: {text}")
        await self._settle(session, cause)

    async def _settle(
        self, session: Session, cause: ErrorInfo, report: WorkerExit | None = None
    ) -> OrphanedDeliveries:
        session.cause = cause
        orphans = classify_deliveries(session, self._engine.store.epoch, cause, report)
        counters = list(session.leases)
        session.settling.update(counters)
        try:
            await self._engine.asettle(orphans.pairs)
            await settle_crashed(self._engine, orphans.crashed, cause)
        finally:
            session.remove_leases(counters)
        return orphans

    async def release(self, session: Session, counters: list[int]) -> None:
        """Release leases without counting an attempt, but acknowledge those that finished."""
        held = [session.leases[counter].lease for counter in counters if counter in session.leases]
        known = dict(outcomes_of(held))
        session.settling.update(counters)
        try:
            if pairs := [(lease, known.get(lease, RELEASED)) for lease in held]:
                await self._engine.arun(BarrierTask([Settlement(self._engine, pairs)]))
        finally:
            session.remove_leases(counters)

    def _remove_progress_table(self, session: Session) -> None:
        table_path = session.table_path
        if (
            table_path is None
            or Path(table_path).parent not in self.progress_dirs
            or not table_path.endswith(SUFFIX)
        ):
            return
        try:
            for suffix in (*RECORD_SUFFIXES, SUFFIX):
                runtime_dir.remove(Path(table_path).with_suffix(suffix))
        except StoreFailed as error:
            _log.warning("%s", error.message)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a background task and log its failure. Leases that it fails to settle expire."""
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        # After the loss of the store, the next host does this work.
        if not (task.cancelled() or task.exception() is None or self._engine.store.is_lost):
            _log.error("cannot open or clean up an IPC session", exc_info=task.exception())


async def record_claimant(
    engine: Engine, session: Session, group: int, *, for_listener: bool
) -> None:
    """Record once that a session claims from a group for a listener, and whether also otherwise.

    If this host and the client both die, the next host may be unable to read the progress table.
    """
    if (group, for_listener) in session.claimants:
        return
    session.claimants.add((group, for_listener))
    if (group, True) in session.claimants:
        tokens = _claimant_tokens(engine.store.epoch, session.id, group)
        used = tokens if (group, False) in session.claimants else tokens[:1]
        ops = [OpenSession("listeners", engine.now_ms(), token) for token in used]
        try:
            await engine.arun(ExclusiveOpsTask(ops))
        except EmbedqError:  # a full disk must not prevent deliveries
            engine.maintenance.postpone(lambda: engine.writer.run(ExclusiveOpsTask(ops)))


def _claimant_tokens(epoch: int, session: int, group: int) -> list[bytes]:
    """Return the session tokens that record claims for a listener, and other claims."""
    return [f"{kind}:{epoch}:{session}:{group}".encode() for kind in ("listener", "handler")]


class RecoveredSessions:
    """Assigns the leases issued by previous hosts to their sessions.

    The engine loads these leases lazily, so one can appear before its client reconnects, after it
    has reconnected, or after its session has ended.
    """

    def __init__(self, engine: Engine, cleanup: SessionCleanup) -> None:
        self._engine = engine
        self._cleanup = cleanup
        self._loop = asyncio.get_running_loop()
        self._by_id: dict[int, Session] = {}
        self._is_for_listener = cache(self._read_is_for_listener)

    def load(self) -> list[Session]:
        """Return a disconnected session for each client of a previous host."""
        recovered = self._engine.recovered_leases
        if recovered is None:
            return []
        names = self._engine.store.session_names(recovered.sessions)
        for id_, token in recovered.sessions.items():
            table_path, pid = None, 0
            if id_ not in recovered.awaited:
                table_path = str(runtime_dir.progress_path(self._cleanup.progress_dirs, token))
                pid = owner_pid(table_path) or 0
            hello = protocol.Hello("", token, names.get(id_, ""), pid, progress_table=table_path)
            self._by_id[id_] = Session(hello, RequestLog(id_), 0, recovering=True)
        return list(self._by_id.values())

    def subscribe(self) -> None:
        """Process the leases loaded so far, and subscribe to later ones."""
        recovered = self._engine.recovered_leases
        if recovered is None:
            return
        with self._engine.writer.entry, self._engine.writer.lock:
            loaded = recovered.subscribe(self._on_lease_threadsafe)
        for each in loaded:
            self._on_lease(each)

    def forget(self, session: Session) -> None:
        """Remove an ended session, unless the engine may still load leases for it."""
        recovered = self._engine.recovered_leases
        if recovered is None or session.id not in recovered.sessions:
            self._by_id.pop(session.id, None)

    def _on_lease_threadsafe(self, loaded: RecoveredLease) -> None:
        """Pass a lease to the event loop. Called on any thread, with the writer lock held."""
        try:
            self._loop.call_soon_threadsafe(self._on_lease, loaded)
        except RuntimeError:
            _log.debug(
                "the IPC server has stopped; lease on message %s will expire", loaded.lease.seq
            )

    def _on_lease(self, loaded: RecoveredLease) -> None:
        session = self._by_id.get(loaded.session)
        if session is None or not loaded.lease.is_held or loaded.lease.counter in session.leases:
            return
        for_listener = self._is_for_listener(loaded.epoch, session.id, loaded.lease.group.id)
        session.add_recovered(
            loaded.lease, loaded.epoch, loaded.counter, for_listener=for_listener
        )
        if session.ended:
            self._cleanup.spawn(self._cleanup.settle_late(session))
        elif not session.recovering:
            # The client has reconnected without presenting this lease.
            self._cleanup.spawn(self._cleanup.release(session, [loaded.lease.counter]))

    def _read_is_for_listener(self, epoch: int, session: int, group: int) -> bool:
        """Return whether all claims of a session from a group were for a listener."""
        tokens = _claimant_tokens(epoch, session, group)
        with suppress(EmbedqError):  # the lease must reach its session in any case
            return list(self._engine.store.find_sessions(tokens)) == tokens[:1]
        return False

    async def reissue(self, session: Session, hello: protocol.Hello) -> None:
        """Reissue, in the current epoch, the valid leases that a reconnecting client presents."""
        engine = self._engine
        self._by_id[session.id] = session
        if hello.held and hello.epoch != engine.store.epoch:
            if engine.recovered_leases is None:
                engine.recovered_leases = RecoveredLeases({})
                self.subscribe()
            for each in hello.held:
                await record_claimant(engine, session, each.group, for_listener=each.outside)
            presented = [
                PresentedLease(
                    each.group, each.seq, each.counter, session.is_alive if each.keep else None
                )
                for each in hello.held
            ]
            task = ReissueTask(engine, engine.recovered_leases, session.id, hello.epoch, presented)
            await engine.arun(task)
            for position, lease in task.leases.items():
                session.add_reissued(lease, hello.held[position])
        session.recovering = False
