"""Periodic maintenance: lease and message expiry, retention, compaction and disk checks."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from typing import Final

from embedq.broker.core import Core, ExclusiveOpsTask, emit_message_event
from embedq.broker.dead_letters import record_dead_letter
from embedq.broker.offsets import enforce_max_hold, expire_read_messages
from embedq.broker.purge import collect_settled
from embedq.broker.retries import expire_leases
from embedq.broker.staging import sweep_staged
from embedq.broker.state import GroupState, QueueState
from embedq.errors import EmbedqError, StorageError, StoreCorrupt, StoreFailed
from embedq.lifecycle import Outcome, Reason
from embedq.storage.departed import RemoveSessions
from embedq.storage.ops import Bury, Cancel, CloseSession, Forget, Op, Retire, Save
from embedq.storage.port import Tally
from embedq.storage.staged import ForgetSinks
from embedq.storage.verify import Verifier
from embedq.storage.writer import Task

_log = logging.getLogger("embedq.upkeep")
INTERVAL_S = 1.0
_SAVE_EVERY_S = 60.0
_BATCH_SIZE = 500
_BATCHES_PER_PASS = 20
_VACUUM_PAGES = 200
_VERIFY_PAUSE_S = 0.1
#: Ended sessions for which all deliveries are read, and how many leave in one commit.
SESSION_BATCH: Final = 500


class Maintenance:
    """The chores of one engine."""

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._wake = threading.Event()
        self._stopping = False
        self._thread: threading.Thread | None = None
        self._saved_at = engine.monotonic()
        #: When the thread will look again at what becomes ready at a time (ms).
        self._next_wake_ms = 0
        self._swept_at = self._saved_at
        self._session_sweeper = SessionSweeper(engine)
        self._last_activity = self._saved_activity = (-1, -1)
        self._pruning = False
        self._recount_at = self._saved_at + INTERVAL_S
        #: What the last failed chore said; chores are tried again in the next round.
        self.last_error: Exception | None = None
        self._reported: tuple[str | None, bool] = (None, False)  # error code, store stopped
        self._report_lock = threading.Lock()
        #: Checks the file in small steps, where nobody knows what the disk has kept.
        self.verifier: Verifier | None = None

    # ------------------------------------------------------------------------- the thread

    def start(self) -> None:
        """Let a daemon thread do the rounds."""
        self._thread = threading.Thread(target=self._run, name="embedq-upkeep", daemon=True)
        self._thread.start()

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
        self._report_store_state()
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
                self._run_step(self.wake_due)
            self._run_step(self.recount_when_due)
            if self.verifier is not None:
                self._run_step(self.verify)
            self._wake.wait(_VERIFY_PAUSE_S if self.verifier is not None else self._sleep_time())
            self._wake.clear()

    def _sleep_time(self) -> float:
        engine = self._engine
        with engine.writer.entry, engine.writer.lock:
            lease_ends = engine.deadlines.next()
            times = [
                due
                for group in engine.groups()
                if group.waiters and (due := group.index.next_due()) is not None
            ]
            due = min(times, default=None)
            self._next_wake_ms = engine.now_ms() + round(INTERVAL_S * 1000) if due is None else due
        pause = INTERVAL_S
        if lease_ends is not None:
            pause = min(pause, max(0.01, lease_ends - engine.monotonic()))
        if due is not None:
            pause = min(pause, max(0.001, (due - engine.now_ms()) / 1000))
        return pause

    def wake_at(self, due: int | None) -> None:
        """Somebody waits for a message that becomes ready at `due` (ms). The lock is held."""
        if due is not None and due < self._next_wake_ms:
            self._next_wake_ms = due
            self._wake.set()

    def wake_due(self) -> None:
        """Make messages ready whose time has come, and wake those who wait for them."""
        engine = self._engine
        with engine.writer.entry, engine.writer.lock:
            engine.writer.settle()
            engine.writer.change(self._promote_due)

    def _promote_due(self) -> None:
        now = self._engine.now_ms()
        for group in self._engine.groups():
            if not group.waiters or group.queue.paused:
                continue
            index = group.index
            ready = index.promote(now)
            if not ready and (index.has_ready or index.needs_refill(1, now) is not None):
                ready = 1  # not lost, should a wake ever be
            group.waiters.wake(ready)

    def stop(self) -> None:
        """End the thread after the chore it is at."""
        self._stopping = True
        self._wake.set()
        if self._thread is not None:
            self._thread.join()

    # -------------------------------------------------------------------------- the round

    def run_once(self) -> None:
        """Do every chore once. A chore that fails does not keep the others from being done."""
        self.last_error = None
        for step in (
            self._engine.store.look_around,
            self._check_disk_space,
            self._engine.pending_releases.retry,  # before the leases end that nobody has
            self._expire_leases,
            self._expire_messages,
            self._apply_retention,
            self._maintain_offsets,
            self._collect_settled,
            self._sweep,
            self._save_or_compact,
            self.wake_due,
        ):
            self._run_step(step)
        self._report_store_state()

    def _report_store_state(self) -> None:
        """Emit what changed: puts are refused, accepted again, or nothing is stored any more."""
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
            engine.events.emit("store_failed", path=path, code=code, detail=str(stopped))
        elif previous[0] == "store_full":
            engine.events.emit("store_recovered", path=path)

    def _run_step(self, step: Callable[..., object], *args: object) -> None:
        try:
            step(*args)
        except EmbedqError as error:
            # The store says the same to every caller; a full disk or a busy file passes.
            self.last_error = error
        except Exception as error:  # noqa: BLE001  # logged, and shown as trouble
            # A defect in one chore must not end the others for the life of the host.
            _log.exception("a chore of the host failed: %s", step.__name__)
            self.last_error = error

    def _check_disk_space(self) -> None:
        space = getattr(self._engine.store, "space", None)  # a store in memory has none
        if space is not None:
            space.check()

    def _expire_leases(self) -> None:
        expire_leases(self._engine)

    def _expire_messages(self) -> None:
        engine = self._engine
        by_id = {queue.id: queue for queue in list(engine.queues.values())}
        expired = [
            (by_id[queue], seq)
            for seq, queue in engine.store.expired(engine.now_ms(), _BATCH_SIZE)
            if queue in by_id
        ]
        if expired:
            engine.writer.run(ExpireMessagesTask(engine, expired))

    def _collect_settled(self) -> None:
        for queue in list(self._engine.queues.values()):
            if queue.needs_collect:
                self._run_step(collect_settled, self._engine, queue)

    def _apply_retention(self) -> None:
        for group in self._engine.groups():
            if group.queue.policy.retain_ms is not None:
                self._run_step(self._apply_group_retention, group)

    def _apply_group_retention(self, group: GroupState) -> None:
        for _ in range(_BATCHES_PER_PASS):
            task = RetentionTask(self._engine, group, _BATCH_SIZE)
            self._engine.writer.run(task)
            if task.op.reached is None:
                break

    def _maintain_offsets(self) -> None:
        self._run_step(enforce_max_hold, self._engine)
        self._run_step(expire_read_messages, self._engine)

    def _sweep(self) -> None:
        now = self._engine.monotonic()
        if now - self._swept_at >= _SAVE_EVERY_S:
            self._swept_at = now
            self._run_step(sweep_staged, self._engine)
            self._run_step(self._session_sweeper.sweep)

    def _save_or_compact(self) -> None:
        """Tidy up while nobody commits; save counts and prune dedup keys now and then."""
        engine = self._engine
        activity = (engine.writer.groups, engine.store.last_seq)
        idle = activity == self._last_activity
        now = engine.monotonic()
        due = now - self._saved_at >= _SAVE_EVERY_S and activity != self._saved_activity
        if due or self._pruning:
            self._run_step(self._prune_dedup_keys)
        if due:
            self._saved_at = now
            engine.writer.run(SaveCounts(engine, exact=False))
            self._saved_activity = (engine.writer.groups, engine.store.last_seq)
        elif idle:
            with engine.writer.entry, engine.writer.lock:
                engine.store.rest(_VACUUM_PAGES)
        self._last_activity = (engine.writer.groups, engine.store.last_seq)

    def _prune_dedup_keys(self) -> None:
        """Remove dedup keys that are over; if there are too many, go on in the next round."""
        engine = self._engine
        for _ in range(_BATCHES_PER_PASS):
            forget = Forget(engine.now_ms(), _BATCH_SIZE)
            engine.writer.run(ExclusiveOpsTask([forget, ForgetSinks(forget.now)]))
            self._pruning = forget.removed == _BATCH_SIZE
            if not self._pruning:
                break

    # ------------------------------------------------------------------------- verifying

    def verify(self) -> None:
        """Check the next stretch of the file; damage of its structure stops the store.

        A message whose body is damaged needs nothing here: a claim dead-letters it as corrupt.
        """
        verifier = self.verifier
        if verifier is None:
            return
        try:
            if verifier.step():
                self.verifier = None
                damaged = len(verifier.damaged_messages)
                _log.info("the file was verified: %d damaged messages", damaged)
        except StoreCorrupt as error:
            self.verifier = None
            self._engine.store.stop(error)
            raise

    # ------------------------------------------------------------------------- counting

    def recount_when_due(self) -> None:
        """Count, if that is needed, once the first claims had the disk for themselves.

        Counting reads every message. On a cold disk that made the first claim after a kill wait
        for seconds (docs/performance.md); the counts can wait for one round.
        """
        engine = self._engine
        if not engine.counts_exact and engine.monotonic() >= self._recount_at:
            self.recount()

    def recount(self) -> None:
        """Count what is stored, after an opening that found no exact counts.

        The snapshot is fixed under the lock; what is committed while it is being counted is added
        to the result, so the counts are exact although nobody waited.
        """
        engine = self._engine
        with engine.writer.entry, engine.writer.lock:
            engine.writer.settle()
            read_tally = engine.store.begin_tally()
            before = {queue.id: (queue.stored, queue.dead) for queue in engine.queues.values()}
            settled = {group.id: group.settled for group in engine.groups()}
            interruptions = engine.interruptions
        try:
            tally: Tally = read_tally()
        except StorageError as error:
            self.last_error = error
            return
        with engine.writer.entry, engine.writer.lock:
            engine.writer.settle()
            if engine.interruptions != interruptions:
                return  # nobody knows what was counted meanwhile: the next round counts again
            if engine.counts_exact:
                return  # somebody else has counted meanwhile, and added what was missing
            for queue in engine.queues.values():
                stored, dead = before.get(queue.id, (0, 0))
                queue.stored += tally.stored.get(queue.id, 0) - stored
                queue.dead += tally.dead.get(queue.id, 0) - dead
            for group in engine.groups():
                was = settled.get(group.id, 0)
                group.settled += tally.settled.get(group.id, 0) - was
            for queue in engine.queues.values():
                # Every group has settled some, perhaps the same: a host may have died while it
                # removed them.
                if queue.groups and min(group.settled for group in queue.groups) > 0:
                    queue.needs_collect = True
            engine.counts_exact = True

    round = run_once  # Compatibility alias (0.1.0).
    # TEMP-ALIAS round -> run_once
    count = recount  # TEMP-ALIAS count -> recount
    # TEMP-ALIAS trouble -> last_error
    trouble = property(
        lambda s: s.last_error, lambda s, v: setattr(s, "last_error", v)
    )  # TEMP-ALIAS


class SaveCounts(Task):
    """Write counts, bounds and floors, so that the next opening need not look for them.

    `close_session`: the host does nothing after it.
    """

    __slots__ = ("_close_session", "_engine", "_exact", "_op")

    alone = True  # the floor must know what every other task leaves waiting

    def __init__(self, engine: Core, *, exact: bool, close_session: bool = False) -> None:
        super().__init__(64)
        self._engine = engine
        self._exact = exact
        self._close_session = close_session

    def prepare(self) -> Sequence[Op]:
        """Take the counts as they are now."""
        queues = []
        groups = []
        for queue in self._engine.queues.values():
            queues.append((queue.id, queue.stored, queue.dead, queue.last))
            for group in queue.groups:
                if group.hold_ms is not None:  # what is there says nothing of what was read
                    groups.append((group.id, group.floor, group.settled))
                    continue
                lowest = min(group.leases, default=None)
                floor = group.index.floor(queue.last, lowest)
                groups.append((group.id, max(group.floor, floor or 0), group.settled))
        self._op = Save(queues, groups, self._exact)
        return (
            (CloseSession(self._engine.session), self._op) if self._close_session else (self._op,)
        )

    def apply(self) -> None:
        """Remember the floors."""
        floors = {id_: floor for id_, floor, _ in self._op.groups}
        for group in self._engine.groups():
            group.floor = max(group.floor, floors.get(group.id, 0))


class ExpireMessagesTask(Task):
    """Dead-letter messages whose time is over, in every group that waits for them."""

    __slots__ = ("_cancels", "_dead_letters", "_engine", "_expired")

    alone = True  # `prepare` asks the store who waits for what

    def __init__(self, engine: Core, expired: Sequence[tuple[QueueState, int]]) -> None:
        super().__init__(64 * len(expired))
        self._engine = engine
        self._expired = expired

    def prepare(self) -> Sequence[Op]:
        """See who waits for each. Where one is leased the consumer may still finish."""
        now = self._engine.now_ms()
        self._cancels: list[tuple[QueueState, Cancel]] = []
        self._dead_letters: list[tuple[GroupState, Bury]] = []
        for queue, seq in self._expired:
            if not queue.groups:  # nobody has ever asked for it
                self._cancels.append((queue, Cancel(queue.id, [seq])))
                continue
            waiting = set(self._engine.store.unsettled(seq))
            for group in queue.groups:
                if group.hold_ms is not None:
                    continue  # a reader sees it all the same: a range is the same every time
                if group.id in waiting and seq not in group.leases:
                    op = Bury(group.id, seq, now, Reason.EXPIRED, "its time to live is over")
                    op.moved_by = "host"
                    op.outcome = Outcome.EXPIRED
                    self._dead_letters.append((group, op))
        return [op for _, op in (*self._cancels, *self._dead_letters)]

    def apply(self) -> None:
        """Count, and let the next message of each key move."""
        for queue, cancel in self._cancels:
            queue.stored -= len(cancel.removed)
            queue.blocked_puts.wake(len(cancel.removed))
        for group, op in self._dead_letters:
            emit_message_event(self._engine, "expired", group, op.seq)
            entry = group.index.entries.get(op.seq)
            record_dead_letter(self._engine, group, op, None if entry is None else entry.key)


class RetentionTask(Task):
    """Remove messages of a group's queue whose retention is over."""

    __slots__ = ("_engine", "_group", "op")

    def __init__(self, engine: Core, group: GroupState, limit: int) -> None:
        super().__init__(64)
        self._engine = engine
        self._group = group
        retain = group.queue.policy.retain_ms or 0
        self.op = Retire(group.id, engine.now_ms() - retain, group.retired, limit)

    def prepare(self) -> Sequence[Op]:
        """Return the operation."""
        return (self.op,)

    def apply(self) -> None:
        """Count, and go on from there next time."""
        if self.op.removed:
            self._group.queue.count_removed(self.op.removed)
        if self.op.reached is not None:
            self._group.retired = self.op.reached


class SessionSweeper:
    """The ended sessions of one file."""

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._closed_before: set[int] = set()  # what had ended the last time
        self._referenced: set[int] = set()  # what was named when all deliveries were read

    def sweep(self) -> None:
        """Remove what had ended the last time and is named by nothing, if it may be many.

        A claim that was on its way when its session ended is stored long before the next time.
        """
        engine = self._engine
        now = engine.store.closed_sessions()
        ended, self._closed_before = now & self._closed_before, now
        if len(ended - self._referenced) < SESSION_BATCH:
            return
        self._referenced = engine.store.named_sessions()
        unreferenced = sorted(ended - self._referenced)
        for low in range(0, len(unreferenced), SESSION_BATCH):
            engine.writer.run(
                ExclusiveOpsTask([RemoveSessions(unreferenced[low : low + SESSION_BATCH])])
            )
        self._referenced &= ended
