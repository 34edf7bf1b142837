"""Periodic maintenance: lease and message expiry, retention, compaction and disk checks."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from embedq.broker import batching
from embedq.broker.batching import Batches, Cleanup, CleanupState, delete_rows, run_batches
from embedq.broker.core import Core, ExclusiveOpsTask
from embedq.broker.jobs.cleanup import JobCleanup
from embedq.broker.jobs.resumption import run_due_batch
from embedq.broker.maintenance.expiry import ExpiryScanner
from embedq.broker.maintenance.gaps import GapScanner, gaps_to_save
from embedq.broker.maintenance.purge import collect_settled
from embedq.broker.puts.debounce import recheck_blocked
from embedq.broker.puts.staging import sweep_staged
from embedq.broker.queues.group_removal import clean_up_groups, delete_deliveries
from embedq.broker.queues.offsets import enforce_max_hold, expire_read_messages
from embedq.broker.recovery.interruptions import Interruptions
from embedq.broker.settlement.retries import expire_leases
from embedq.broker.state import GroupState, QueueState
from embedq.errors import EmbedqError, StorageError, StoreCorrupt, StoreFailed
from embedq.names import BATCH_QUEUE
from embedq.storage.ops import CloseSession, Op, PruneRetained, RemoveSessions, SaveGaps, SaveState
from embedq.storage.ops.bulk import EXPIRED_ROWS
from embedq.storage.ops.recovery import MarkVerified
from embedq.storage.ops.retention import has_retirable
from embedq.storage.rows import Tally
from embedq.storage.sqlite import boot_checksum
from embedq.storage.writer import Task
from embedq.support.locks import new_lock, new_rlock
from embedq.support.wakeup import Wakeup

if TYPE_CHECKING:
    from embedq.storage.disk.space import DiskSpace
    from embedq.storage.verify import Verifier

_log = logging.getLogger("embedq.maintenance")
INTERVAL_S = 1.0
_SAVE_EVERY_S = 60.0
_CLEAN_EVERY_MS = 60_000
#: The most passes over the overdue clean-ups when the host stops.
_FINAL_PASSES = 5
_VACUUM_PAGES = 200
#: The most commits and puts per pass at which free pages are released.
_LIGHT_ACTIVITY = 100
#: The pause between two parts of a verification or an unfinished clean-up.
_PAUSE_S = 0.1
#: The number of closed sessions that justifies scanning all deliveries; also the batch size.
SESSION_BATCH: Final = 500


class Maintenance:
    """Runs the maintenance steps of one engine.

    The thread runs a full pass every second, and also wakes when a lease expires or a delayed
    message with a waiting consumer becomes due. Tests call `run_once` instead.
    """

    def __init__(self, engine: Core, verifier: Verifier | None = None) -> None:
        self._engine = engine
        self._wake = Wakeup()
        self._stopping = False
        self._thread: threading.Thread | None = None
        self._saved_at = engine.monotonic()
        #: The wall-clock time at which the thread next checks for due messages.
        self._next_wake_ms = 0
        #: The next due time of each group that has waiters. Every full pass corrects it.
        self._due: dict[GroupState, int] = {}
        self._gap_scanner = GapScanner(engine)
        self.expiry = ExpiryScanner(engine)
        self.interruptions = Interruptions(engine)
        self._cleanup_state = state = CleanupState(engine)
        self._job_cleanup = jobs = JobCleanup(engine, state)
        #: By group id, the floor up to which the redundant deliveries have been deleted.
        self._compacted: dict[int, int] = {}
        each_pass = partial(Cleanup, engine, state)
        self._cleanups = [
            each_pass("retention", self._apply_retention),
            each_pass("max_hold", partial(enforce_max_hold, engine)),
            each_pass("read_messages", partial(expire_read_messages, engine)),
            each_pass("settled", self._collect_settled),
            each_pass("results", jobs.delete_expired),
        ]
        each_minute = partial(each_pass, every_ms=_CLEAN_EVERY_MS)
        self._periodic_cleanups = [
            each_minute("expired_rows", self._delete_expired_rows),
            each_minute("removed_groups", partial(clean_up_groups, engine)),
            each_minute("stages", partial(sweep_staged, engine)),
            each_minute("sessions", SessionSweeper(engine, state).sweep),
            each_minute("orphans", jobs.delete_orphans),
            each_minute("failures", jobs.delete_old_failures),
            each_minute("deliveries", self._delete_settled_deliveries),
            each_minute("blocked_calls", partial(recheck_blocked, engine)),
        ]
        self._postponed: deque[Callable[[], object]] = deque()
        self._last_activity = self._saved_activity = (-1, -1)
        self._recount_at = self._saved_at + INTERVAL_S
        #: The latest error since the current pass began. Failed steps are retried on each pass.
        self.last_error: Exception | None = None
        self._reported: tuple[str | None, bool] = (None, False)  # error code, store stopped
        self._report_lock = new_lock()
        #: Makes `run_batches` also wait for a batch that another thread is running.
        self._batch_lock = new_rlock()
        self._failed_batches = 0
        #: Verifies the database incrementally after a possible power loss.
        self.verifier = verifier

    # The maintenance thread

    def start(self) -> None:
        """Start the maintenance thread."""
        thread = threading.Thread(target=self._run, name="embedq-maintenance", daemon=True)
        thread.start()
        self._thread = thread  # `stop` cannot join a thread that has failed to start

    def _run(self) -> None:
        try:
            self._loop()
        except BaseException as error:  # noqa: BLE001  # without this thread no lease expires
            self.abort(threading.current_thread().name, error)

    def abort(self, component: str, error: BaseException) -> None:
        """Stop the store because an internal thread failed; see `Engine.abort`."""
        store = self._engine.store
        if store.stopped is None:
            reason = StoreFailed(
                f"the broker stopped because {component} failed: {error!r}",
                hint="confirmed messages are safe; restart the broker",
            )
            reason.__cause__ = error
            store.stop(reason)
        self.report_store_state()
        _log.error("%s failed", component, exc_info=error)

    def _loop(self) -> None:
        engine = self._engine
        next_pass = engine.monotonic()
        while not self._stopping:
            if engine.monotonic() >= next_pass:
                self.run_once()
                next_pass = engine.monotonic() + INTERVAL_S
            else:
                self._run_step(engine.pending_releases.retry)
                self._run_step(self._expire_leases)
                if self.expiry.is_behind:
                    self._run_step(self._expire_messages)
                self._run_step(self._run_workflows)
                self._run_step(self._wake_groups)
                self._continue_cleanups()
            self._run_step(self.recount_when_due)
            if self.verifier is not None:
                self._run_step(self.verify)
            if self.expiry.is_behind:
                continue
            is_busy = self.verifier is not None or self._unfinished_cleanups()
            self._wake.wait(min(self._sleep_time(), _PAUSE_S if is_busy else INTERVAL_S))

    def _sleep_time(self) -> float:
        engine = self._engine
        with engine.writer.entry, engine.writer.lock:
            lease_ends = engine.deadlines.next()
            times = list(self._due.values())
            if engine.store.workflows.next_due is not None and self.last_error is None:
                times.append(engine.store.workflows.next_due)
            due = min(times, default=None)
            self._next_wake_ms = engine.now_ms() + round(INTERVAL_S * 1000) if due is None else due
        pause = INTERVAL_S
        if lease_ends is not None:
            pause = min(pause, max(0.01, lease_ends - engine.monotonic()))
        if due is not None:
            pause = min(pause, max(0.001, (due - engine.now_ms()) / 1000))
        return pause

    def wake_at(self, due: int | None) -> None:
        """Wake the maintenance thread by `due` (ms). Requires the writer lock."""
        if due is not None and due < self._next_wake_ms:
            self._wake.set()  # first, so that an interruption repeats it instead of losing it
            self._next_wake_ms = due

    def wake_for(self, group: GroupState) -> None:
        """Wake a group's waiters when its next message is due. Requires the writer lock."""
        if (due := group.index.next_due()) is not None:
            self._due[group] = due
            self.wake_at(due)

    def wake_due(self) -> None:
        """Make due messages ready and wake their waiters, in all groups."""
        self._wake_groups(self._engine.groups())

    def _wake_groups(self, others: Iterable[GroupState] = ()) -> None:
        """Like `wake_due`, for the groups whose due time has passed, and for `others`."""
        engine = self._engine
        with engine.writer.entry, engine.writer.lock:
            engine.writer.settle()
            engine.writer.change(partial(self._promote_due, others))

    def _promote_due(self, others: Iterable[GroupState]) -> None:
        now = self._engine.now_ms()
        known = [group for group, due in self._due.items() if due <= now or not group.waiters]
        for group in {*others, *known}:
            self._due.pop(group, None)
            group.notice_demand()  # a consumer that polls gives no notice when it stops
            if not group.waiters or group.queue.paused:
                continue
            index = group.index
            ready = index.promote(now)
            is_delayed = group.isolated or index.suspects  # see `retries.limit_claim`
            if not ready and (
                is_delayed or index.has_ready or index.needs_refill(1, now) is not None
            ):
                ready = 1  # also a safety net for lost wakeups
            group.waiters.wake(ready)
            if group.waiters and (due := index.next_due()) is not None:
                self._due[group] = due

    def stop(self) -> None:
        """Stop the thread and wait for its current pass to finish."""
        self._stopping = True
        self._wake.set()
        if self._thread is not None:
            self._thread.join()
        self.interruptions.save()

    def finish_cleanups(self) -> None:
        """Do a bounded part of the overdue work, since the next host may be short-lived too."""
        if self._thread is not None and self._runs_periodic_cleanups():
            self._run_cleanups()
            for _ in range(_FINAL_PASSES - 1):
                self._continue_cleanups()
            for _ in range(_FINAL_PASSES):
                self._run_step(partial(self._release_pages, idle=False))

    def stored_cleanups(self) -> dict[str, int]:
        """Return the due times and cursors of clean-ups that must be stored, by `meta` key."""
        return self._cleanup_state.changed

    def report_interruptions(self, group: GroupState) -> None:
        """Emit a group's pending events about interrupted attempts. Takes the writer lock."""
        self.interruptions.report(group)

    def postpone(self, write: Callable[[], object]) -> None:
        """Repeat a write that has failed, as on a full disk, in each pass until it succeeds."""
        self._postponed.append(write)

    # Maintenance steps

    def run_once(self) -> None:
        """Run every maintenance step once. A failing step does not skip the others."""
        self.last_error = None
        for step in (
            self._engine.store.check_health,
            self._check_disk_space,
            self._engine.pending_releases.retry,  # before their leases can expire
            self._expire_leases,
            self.interruptions.run,
            self._engine.attempt_limits.save,
            self._run_postponed,
            self._expire_messages,
            self._run_workflows,
            self._job_cleanup.wake_waiters,
            self._run_cleanups,
            self._gap_scanner.find_gaps,
            self._engine.history.run,
            self._save_or_compact,
            self.wake_due,
        ):
            self._run_step(step)
        self.report_store_state()

    def report_store_state(self) -> None:
        """Emit `store_full`, `store_recovered` or `store_failed` if the state has changed."""
        engine = self._engine
        with self._report_lock:
            stopped = engine.store.stopped
            last_error = stopped or self.last_error
            code = getattr(last_error, "code", None)
            previous, self._reported = self._reported, (code, stopped is not None)
            if previous == self._reported:
                return
        path = engine.path
        if code == "store_full":
            engine.events.emit("store_full", path=path, detail=str(last_error))
        elif stopped is not None:
            detail, planned = str(stopped), bool(stopped.details.get("planned"))
            engine.events.emit(
                "store_failed", path=path, code=code, detail=detail, planned=planned
            )
        elif previous[0] == "store_full":
            engine.events.emit("store_recovered", path=path)

    def _run_step(self, step: Callable[..., object], *args: object) -> None:
        try:
            step(*args)
        except EmbedqError as error:
            # Not logged: callers get the same error, and a full disk or busy file is temporary.
            self.last_error = error
        except Exception as error:  # noqa: BLE001  # a bug in one step must not stop the rest
            _log.exception("maintenance step %s failed", getattr(step, "__name__", step))
            self.last_error = error

    def _run_postponed(self) -> None:
        for _ in range(len(self._postponed)):
            write = self._postponed.popleft()
            try:
                write()
            except EmbedqError as error:
                if error.retryable:
                    self._postponed.append(write)
                raise

    @property
    def _space(self) -> DiskSpace | None:
        return getattr(self._engine.store, "space", None)  # only a store in a file has it

    def _check_disk_space(self) -> None:
        if self._space is not None:
            self._space.check()

    def _expire_leases(self) -> None:
        expire_leases(self._engine)

    def _expire_messages(self) -> None:
        self.expiry.run()

    def _run_workflows(self) -> None:
        run_due_batch(self._engine)
        self.run_batches()

    def wake_for_batches(self) -> None:
        """Have the maintenance thread call `run_batches`."""
        self._wake.set()

    def run_batches(self) -> int:
        """Suspend or finish the ready batches, and return how many have failed on this host.

        The caller must not hold the writer lock.
        """
        if (queue := self._engine.queues.get(BATCH_QUEUE)) is not None:
            from embedq.broker.jobs import batch_runs  # noqa: PLC0415  # lazy import

            with self._batch_lock:
                self._failed_batches += batch_runs.run_ready(self._engine, queue)
        return self._failed_batches

    def _runs_periodic_cleanups(self) -> bool:
        """Return False as long as the host may be a script that only enqueues."""
        engine = self._engine
        if engine.monotonic() - engine.opened_at >= INTERVAL_S or engine.events.runs_consumers:
            return True
        return any(group.delivered for group in engine.groups())

    def _run_cleanups(self) -> None:
        periodic = self._periodic_cleanups if self._runs_periodic_cleanups() else []
        for cleanup in self._cleanups + periodic:
            self._run_step(cleanup.run)

    def _unfinished_cleanups(self) -> list[Cleanup]:
        return [each for each in self._cleanups + self._periodic_cleanups if each.remaining]

    def _continue_cleanups(self) -> None:
        for cleanup in self._unfinished_cleanups():
            self._run_step(cleanup.run)

    def _collect_settled(self) -> Batches:
        was_interrupted = self._cleanup_state.get("collecting")
        for queue in list(self._engine.queues.values()):
            if queue.needs_collect or was_interrupted:
                self._cleanup_state.set("collecting", 1)
                yield from collect_settled(self._engine, queue)
        self._cleanup_state.set("collecting", 0)

    def _apply_retention(self) -> Batches:
        engine = self._engine
        for group in engine.groups():
            now = engine.now_ms()
            while (retain := group.queue.policy.retain_ms) is not None:
                op = PruneRetained(group.id, now - retain, group.retired, batching.BATCH_ROWS)
                is_due = partial(has_retirable, group=op.group, cutoff=op.cutoff, after=op.after)
                if (engine.counts_exact and not group.settled) or not engine.store.query(is_due):
                    break
                yield RetentionTask(group, op)
                if op.reached is None:
                    break

    def _delete_expired_rows(self) -> Batches:
        for selection in EXPIRED_ROWS:
            yield from delete_rows(self._engine, selection, self._engine.now_ms())

    def _delete_settled_deliveries(self) -> Batches:
        """Delete the deliveries that a group's floor has replaced, unless they are history."""
        floors = {}
        for group in self._engine.groups():
            floors[group.id] = floor = group.floor
            if group.settled and group.queue.policy.retain_ms is None:
                after = self._compacted.get(group.id, 0)
                yield from delete_deliveries(self._engine, group.queue, group.id, after, floor)
        self._compacted = floors

    def _save_or_compact(self) -> None:
        """Periodically save the counts. A busy host releases free pages only on a low disk."""
        engine = self._engine
        activity = (engine.writer.commits, engine.store.last_seq)
        now = engine.monotonic()
        recent = sum(activity) - sum(self._last_activity)
        is_low = self._space is not None and self._space.low
        if now - self._saved_at >= _SAVE_EVERY_S and activity != self._saved_activity:
            self._saved_at = now
            run_batches(engine, self._save_counts())
            self._saved_activity = (engine.writer.commits, engine.store.last_seq)
        elif is_low or (recent <= _LIGHT_ACTIVITY and self._last_activity != (-1, -1)):
            self._release_pages(idle=not recent)
        self._last_activity = (engine.writer.commits, engine.store.last_seq)

    def _release_pages(self, *, idle: bool) -> None:
        engine = self._engine
        with engine.writer.entry, engine.writer.lock:
            engine.store.compact(_VACUUM_PAGES, idle=idle)

    def _save_counts(self) -> Batches:
        queues = list(self._engine.queues.values())
        for start in range(0, len(queues), size := batching.BATCH_QUEUES):
            yield SaveCounts(self._engine, exact=False, queues=queues[start : start + size])

    # Checks after an unclean start

    def verify(self) -> None:
        """Verify the next part of the database. Structural corruption stops the store.

        A corrupt message body needs no action here, because a claim dead-letters the message.
        """
        verifier = self.verifier
        if verifier is None:
            return
        try:
            if verifier.step():
                self.verifier = None
                damaged = len(verifier.damaged_messages)
                _log.info("database verification finished: %d damaged messages", damaged)
                self._engine.writer.run(ExclusiveOpsTask([MarkVerified(boot_checksum())]))
        except StoreCorrupt as error:
            self.verifier = None
            self._engine.store.stop(error)
            raise

    def recount_when_due(self) -> None:
        """Recount if the counts are inexact, but not during the first second after startup.

        A recount reads every message, which on a cold disk would delay the first claims by
        seconds.
        """
        engine = self._engine
        if not engine.counts_exact and engine.monotonic() >= self._recount_at:
            self.recount()

    def recount(self) -> None:
        """Recompute the message counts from the store without blocking other calls.

        A snapshot is opened under the lock and counted outside it. Changes committed in the
        meantime are added to the result.
        """
        engine = self._engine
        with engine.writer.entry, engine.writer.lock:
            engine.writer.settle()
            read_tally = engine.store.begin_tally()
            before = {queue.id: (queue.stored, queue.dead) for queue in engine.queues.values()}
            settled = {group.id: group.settled for group in engine.groups()}
            interruptions, last_seq = engine.interruptions, engine.store.last_seq
        try:
            tally: Tally = read_tally()
        except StorageError as error:
            self.last_error = error
            return
        with engine.writer.entry, engine.writer.lock:
            engine.writer.settle()
            if engine.interruptions != interruptions:
                return  # the changes since the snapshot are unreliable; the next pass retries
            if engine.counts_exact:
                return  # another thread has already applied the correction
            for queue in engine.queues.values():
                queue.narrow_bounds(tally, last_seq)
                stored, dead = before.get(queue.id, (0, 0))
                queue.stored += tally.stored.get(queue.id, 0) - stored
                queue.dead += tally.dead.get(queue.id, 0) - dead
            for group in engine.groups():
                was = settled.get(group.id, 0)
                group.settled += tally.settled.get(group.id, 0) - was
            for queue in engine.queues.values():
                # Fully settled messages may remain if a host died during `collect_settled`.
                if queue.groups and min(group.settled for group in queue.groups) > 0:
                    queue.needs_collect = True
            engine.counts_exact = True


class SaveCounts(Task):
    """Save counts and floors, so that the next host does not have to recompute them."""

    exclusive = True  # floors must reflect all earlier tasks

    def __init__(
        self,
        engine: Core,
        *,
        exact: bool,
        close_session: bool = False,
        queues: Sequence[QueueState] = (),
    ) -> None:
        super().__init__(64)
        self._queues = queues  # empty: all
        self._engine = engine
        self._exact = exact
        self._close_session = close_session

    def prepare(self) -> Sequence[Op]:
        """Snapshot the counts and compute the floors."""
        engine, queues, groups = self._engine, [], []
        selected = [q for q in self._queues or engine.queues.values() if q.discard_put is None]
        for queue in selected:
            queues.append((queue.id, queue.stored, queue.dead, queue.last))
            for group in queue.groups:
                # An offset group's floor is its committed offset.
                floor = group.current_floor() if group.hold_ms is None else group.floor
                groups.append((group.id, floor, group.settled))
        self._op = SaveState(queues, groups, self._exact, engine.maintenance.stored_cleanups())
        close = [CloseSession(engine.session)] if self._close_session else []
        return [*close, SaveGaps(gaps_to_save(engine, selected)), self._op]

    def apply(self) -> None:
        """Update the floors in memory."""
        floors = {id_: floor for id_, floor, _ in self._op.groups}
        for group in self._engine.groups():
            group.floor = max(group.floor, floors.get(group.id, 0))


class RetentionTask(Task):
    """Delete messages that a group settled longer ago than the retention period."""

    def __init__(self, group: GroupState, op: PruneRetained) -> None:
        super().__init__(64)
        self._group = group
        self.op = op

    def prepare(self) -> Sequence[Op]:
        """Return the operation, unless the group has been removed."""
        return (self.op,) if self._group in self._group.queue.groups else ()

    def apply(self) -> None:
        """Update the counts and the position at which the next scan resumes."""
        if self.op.removed:
            self._group.queue.count_removed(self.op.removed)
        if self.op.reached is not None:
            self._group.retired = self.op.reached


class SessionSweeper:
    """Deletes closed sessions that no delivery refers to."""

    def __init__(self, engine: Core, state: CleanupState) -> None:
        self._engine = engine
        self._state = state
        #: The closed sessions at the previous sweep, or None before the first one.
        self._closed_before: Container[int] | None = None

    def sweep(self) -> Batches:
        """Delete unreferenced closed sessions once enough have accumulated.

        A session must have been closed at the previous sweep, so that its last claims have been
        committed.
        """
        store = self._engine.store
        if self._closed_before is None:
            self._closed_before = range(self._engine.session)  # the sessions of earlier hosts
        closed = store.closed_sessions()
        ended = {id_ for id_ in closed if id_ in self._closed_before}
        self._closed_before = closed
        if len(ended) < self._state.get("referenced_sessions") + SESSION_BATCH:
            return
        unreferenced = sorted(ended - store.named_sessions())
        for low in range(0, len(unreferenced), SESSION_BATCH):
            yield ExclusiveOpsTask([RemoveSessions(unreferenced[low : low + SESSION_BATCH])])
        self._state.set("referenced_sessions", len(ended) - len(unreferenced))
