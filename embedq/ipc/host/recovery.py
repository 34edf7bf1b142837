"""What a client leaves behind when it is gone: how each delivery that it held is to end.

Knows: how far each had come, and what whoever watched over the process says about its end.
Does not know: connections, the desk, how anything is committed.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from embedq.broker import crashing, deaths, moves
from embedq.broker.desk import Desk
from embedq.broker.endings import DONE, RELEASED, Ending, Failed
from embedq.broker.inherited import GiveAnew, Inheritance, Inherited, Shown
from embedq.broker.leases import Lease
from embedq.broker.numbered import Numbers
from embedq.errors import StoreFailed
from embedq.ipc import protocol, runtime_dir
from embedq.ipc.host.session import Session, SessionLease
from embedq.ipc.progress import SUFFIX, Progress, owner_pid
from embedq.ipc.protocol import KILLED_FOR_TIMEOUT, WorkerExit
from embedq.lifecycle import Outcome
from embedq.message import ErrorInfo
from embedq.storage.ops import CloseSession
from embedq.storage.rows import Death

if TYPE_CHECKING:
    from collections.abc import Coroutine
_log = logging.getLogger("embedq.ipc")
#: Seconds that whoever watches over a process has to say how it ended.
_REPORT_TIMEOUT_S: Final = 0.3
#: Reports that are kept, of processes that have no session yet or any more.
_MAX_REPORTS: Final = 256
#: Messages that an event names.
_MAX_EVENT_IDS: Final = 5


class OrphanedDeliveries(NamedTuple):
    """How deliveries end. `crashed`: those whose handlers may have ended their process.

    `late`: those that cost an attempt and are under no suspicion: their handlers were the reason
    to end the process, or clients of its listeners had them. They are among the pairs.
    """

    pairs: list[tuple[Lease, Ending]]
    crashed: list[Lease]
    timed_out: list[Lease]
    #: How many are given back.
    released: int

    @property
    def started(self) -> list[Lease]:
        """Those that somebody had when the process ended."""
        return [*self.crashed, *self.timed_out]


def classify_deliveries(
    session: Session, epoch: int, cause: ErrorInfo, report: WorkerExit | None = None
) -> OrphanedDeliveries:
    """Say how the deliveries of a session end. `cause`: why it ended, for those it costs."""
    progress = session.progress(epoch)
    pairs: list[tuple[Lease, Ending]] = []
    crashed: list[Lease] = []
    timed_out: list[Lease] = []
    released = 0
    for counter, held in session.leases.items():
        disposition = _disposition(held, progress.get(counter), cause, report)
        if disposition is not None:
            pairs.append((held.lease, disposition))
            released += disposition is RELEASED
            if isinstance(disposition, Failed) and disposition.outcome is Outcome.TIMED_OUT:
                timed_out.append(held.lease)
        elif held.lease.is_held:
            crashed.append(held.lease)
    return OrphanedDeliveries(pairs, crashed, timed_out, released)


def _disposition(
    held: SessionLease, progress: Progress | None, cause: ErrorInfo, report: WorkerExit | None
) -> Ending | None:
    """Return how a delivery ends; None: it has crashed."""
    if progress is None:
        return RELEASED
    if progress is Progress.DONE:
        return DONE
    if progress is Progress.FAILED:
        text = f"the attempt had failed, and nobody has heard why; then {cause.message}"
        return Failed(ErrorInfo.capped(cause.type, text, cause.traceback))
    if held.for_listener or progress is Progress.LISTENER:
        # A client of its listener has it: no code ran with the message that could end the process.
        return Failed(cause, 0.0, Outcome.TIMED_OUT)
    return _killed_disposition(held.lease, report)


def _killed_disposition(lease: Lease, report: WorkerExit | None) -> Ending | None:
    """Return how a delivery ends whose handler ran; None: it has crashed."""
    if report is None or not report.killed_for:
        return None
    if report.killed_for == KILLED_FOR_TIMEOUT:
        return Failed(
            timeout_error(report.timeout_s), _retry_delay(lease, report), Outcome.TIMED_OUT
        )
    return RELEASED


def timeout_error(seconds: float) -> ErrorInfo:
    """Say that a handler had to be ended together with its process."""
    text = (
        f"the handler ran for longer than {seconds:g} seconds, and neither an exception nor "
        "SIGTERM ended it: its worker process was killed"
    )
    return ErrorInfo.capped("Timeout", text)


def _retry_delay(lease: Lease, report: WorkerExit) -> float:
    delays = report.delays_s
    return delays[min(lease.attempt, len(delays)) - 1] if delays else 0.0


class SessionCleanup:
    """Settles what sessions held. Belongs to the loop of the server."""

    def __init__(self, engine: Desk, folder: Path) -> None:
        self._engine = engine
        self._folder = folder
        self._loop = asyncio.get_running_loop()
        self._reports: dict[bytes, asyncio.Future[WorkerExit]] = {}
        self._tasks: set[asyncio.Task[Any]] = set()

    def close(self) -> None:
        """Leave the rest to the desk."""
        for task in self._tasks:
            task.cancel()

    def add_report(self, report: WorkerExit) -> None:
        """Somebody who watched over the process of a session says how it ended."""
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

    async def after_exit(self, session: Session) -> None:
        """Settle what a session held whose process has ended, and tell."""
        report: WorkerExit | None = None
        if session.supervisor is not None:
            with suppress(TimeoutError):
                future = asyncio.shield(self._report_future(session.token))
                report = await asyncio.wait_for(future, _REPORT_TIMEOUT_S)
        self._reports.pop(session.token, None)
        crash = Death(pid=session.pid)
        if report is not None:
            crash = crash._replace(code=report.code, fatal=report.fatal, frames=report.frames)
        cause = deaths.describe(crash, "worker")
        if report is not None and report.killed_for == KILLED_FOR_TIMEOUT:
            cause = timeout_error(report.timeout_s)
        orphans = await self._settle(session, cause, report)
        self._remove_progress_table(session)
        await self._engine.arun(moves.Change([CloseSession(session.id)]))
        if report is not None and report.in_order and not orphans.started:
            return  # only its farewell has not arrived: a busy host was too slow to read it
        self._engine.events.emit(
            "worker_died",
            worker=session.name,
            pid=session.pid,
            cause=deaths.summary(cause),
            rss=0 if report is None else report.rss,
            started=len(orphans.started),
            released=orphans.released,
            messages=[
                self._engine.ids.encode(lease.seq) for lease in orphans.started[:_MAX_EVENT_IDS]
            ],
        )

    async def after_timeout(self, session: Session, grace_s: float) -> None:
        """Settle what a session held that has been away for too long, and tell."""
        text = (
            f"{session} has not answered for {grace_s} s: it was stopped, or its connection broke"
        )
        orphans = await self._settle(session, ErrorInfo.capped("ClientLost", text))
        self._engine.events.emit(
            "client_lost",
            client=session.name,
            pid=session.pid,
            seconds=grace_s,
            started=len(orphans.started),
            released=orphans.released,
        )

    async def settle_late(self, session: Session) -> None:
        """Settle a delivery that was met after its session had ended."""
        cause = session.cause or ErrorInfo.capped("ClientLost", f"{session} is gone")
        await self._settle(session, cause)

    async def after_drop(self, session: Session, text: str) -> None:
        """Settle what a session held that broke the rules."""
        cause = ErrorInfo.capped("ClientDropped", f"{session} was dropped: {text}")
        await self._settle(session, cause)

    async def _settle(
        self, session: Session, cause: ErrorInfo, report: WorkerExit | None = None
    ) -> OrphanedDeliveries:
        """End what a session held: what had started has crashed, what waits costs nothing."""
        session.cause = cause
        orphans = classify_deliveries(session, self._engine.store.epoch, cause, report)
        counters = list(session.leases)
        session.settling.update(counters)
        try:
            await self._engine.asettle(orphans.pairs)
            await crashing.acrashed(self._engine, orphans.crashed, cause)
        finally:
            session.remove_leases(counters)
        return orphans

    async def release(self, session: Session, counters: list[int]) -> None:
        """Let deliveries be ready again, as if they had never started."""
        held = [session.leases[counter] for counter in counters if counter in session.leases]
        session.settling.update(counters)
        try:
            await self._engine.asettle([(each.lease, RELEASED) for each in held])
        finally:
            session.remove_leases(counters)

    def _remove_progress_table(self, session: Session) -> None:
        table_path = session.table_path
        if (
            table_path is None
            or Path(table_path).parent != self._folder
            or not table_path.endswith(SUFFIX)
        ):
            return
        try:
            runtime_dir.remove(Path(table_path))
        except StoreFailed as error:
            _log.warning("%s", error.message)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Let something be done that no request waits for."""
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            _log.error("a session could not be looked after", exc_info=task.exception())


class RecoveredSessions:
    """Those who hold deliveries of earlier epochs. Belongs to the loop of the server."""

    def __init__(self, engine: Desk, cleanup: SessionCleanup) -> None:
        self._engine = engine
        self._cleanup = cleanup
        self._loop = asyncio.get_running_loop()
        self._by_id: dict[int, Session] = {}

    def load(self, folder: Path) -> list[Session]:
        """Return a session for each that an earlier host has left; none of them is connected."""
        recovered = self._engine.inheritance
        if recovered is None:
            return []
        names = self._engine.store.session_names(recovered.sessions)
        for id_, token in recovered.sessions.items():
            table_path = str(runtime_dir.progress_path(folder, token))
            pid = owner_pid(table_path) or 0
            hello = protocol.Hello([], token, names.get(id_, ""), pid, marks=table_path)
            self._by_id[id_] = Session(hello, Numbers(id_), 0, recovering=True)
        return list(self._by_id.values())

    def subscribe(self) -> None:
        """Take in what has been met of their deliveries, and what will be."""
        recovered = self._engine.inheritance
        if recovered is None:
            return
        with self._engine.writer.entry, self._engine.writer.lock:
            loaded = recovered.listen(self._on_lease_threadsafe)
        for each in loaded:
            self._on_lease(each)

    def forget(self, session: Session) -> None:
        """A session has ended: only deliveries of earlier hosts can still be met for it."""
        recovered = self._engine.inheritance
        if recovered is None or session.id not in recovered.sessions:
            self._by_id.pop(session.id, None)

    def _on_lease_threadsafe(self, loaded: Inherited) -> None:
        """Hear of a delivery. Called under the broker's lock, from any thread."""
        try:
            self._loop.call_soon_threadsafe(self._on_lease, loaded)
        except RuntimeError:
            _log.debug("the server has closed: the lease of message %s ends", loaded.lease.seq)

    def _on_lease(self, loaded: Inherited) -> None:
        session = self._by_id.get(loaded.session)
        if session is None or not loaded.lease.is_held or loaded.lease.counter in session.leases:
            return
        session.add_recovered(loaded.lease, loaded.epoch, loaded.counter)
        if session.ended:
            self._cleanup.spawn(self._cleanup.settle_late(session))
        elif not session.recovering:
            # Its client is here, and has not got it.
            self._cleanup.spawn(self._cleanup.release(session, [loaded.lease.counter]))

    async def reissue(self, session: Session, hello: protocol.Hello) -> None:
        """Let a client that is here keep what it shows of an earlier host's deliveries."""
        engine = self._engine
        self._by_id[session.id] = session
        if hello.held and hello.epoch != engine.store.epoch:
            if engine.inheritance is None:
                engine.inheritance = Inheritance({})
                self.subscribe()
            presented = [Shown(each.group, each.seq, each.counter) for each in hello.held]
            task = GiveAnew(engine, engine.inheritance, session.id, hello.epoch, presented)
            await engine.arun(task)
            for position, lease in task.leases.items():
                entry = hello.held[position]
                session.add_reissued(lease, entry)
                if entry.keep:
                    engine.keep(lease, session.is_alive)
        session.recovering = False
