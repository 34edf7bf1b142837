"""The host's side of `join`: detect that consumer groups have no outstanding work."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from embedq.broker.claims.ready import Timeline
from embedq.broker.claims.refill import rebuild_index, recover_leases, refill_index
from embedq.broker.core import Core
from embedq.broker.jobs.resumption import run_due
from embedq.broker.monitoring.stats import ensure_exact_counts
from embedq.broker.state import GroupState, Lease, QueueState, Waiter
from embedq.clock import SystemClock
from embedq.errors import GroupNotFound, copy_error
from embedq.names import is_stream_queue
from embedq.storage.read import journal, workflows

#: A queue name and a group name. None selects all consumer groups of the queue.
Target = tuple[str, str | None]


class Backlog(msgspec.Struct, frozen=True):
    """The unsettled messages of a group, or of a queue without consumer groups."""

    queue: str
    group: str | None
    waiting: int
    running: int


class IdleState(msgspec.Struct, frozen=True):
    """The result of waiting for idle groups.

    Attributes:
        busy: A group that still has work, or None if all are idle.
        next_due_ms: If all are idle, the earliest time at which a message may become deliverable.
        waiting_runs: If all are idle, the seq and the busy task of each job in a long wait.
    """

    busy: Backlog | None = None
    next_due_ms: int | None = None
    waiting_runs: dict[int, str] = {}


class _Undecided(NamedTuple):
    """The check must release the writer lock and repeat, after loading `source` if it is set."""

    source: int | Timeline | None


class IdleWait:
    """The state of one wait, shared by the sync and async drivers.

    All targets are checked under one hold of the writer lock. A handler's put is committed before
    its ack, so work that moves between queues is never missed.
    """

    def __init__(
        self,
        engine: Core,
        targets: Sequence[Target] | None,
        timeout: float,
        waiter: Waiter,
        *,
        retries: bool,
    ) -> None:
        self._engine = engine
        self._targets = targets
        self._retries = retries
        self._waiter = waiter
        # Real time, because a virtual clock does not advance while the caller is blocked.
        self._deadline = SystemClock.monotonic() + timeout
        self._watched: QueueState | None = None
        self._rebuilt: set[GroupState] = set()
        self._position = 0  # a check resumes at the target that was busy

    @property
    def remaining(self) -> float:
        """The seconds until the timeout."""
        return max(0.0, self._deadline - SystemClock.monotonic())

    def run(self) -> IdleState:
        """Block until the targets are idle or the timeout expires."""
        try:
            while (state := self.check()).busy is not None and self.remaining:
                self._waiter.wait(self.remaining)
            return state
        finally:
            self.close()

    def check(self) -> IdleState:
        """Return the current state. If a queue is busy, its next change signals the waiter."""
        engine, writer = self._engine, self._engine.writer
        self._rebuilt.clear()
        ensure_exact_counts(engine)
        failed_batches = engine.maintenance.run_batches()
        run_due(engine)  # a job whose deadline has passed is not suspended
        while True:
            with writer.entry, writer.lock:
                writer.settle()
                if engine.store.stopped is not None:
                    raise copy_error(engine.store.stopped)
                self._unwatch()
                result = writer.change(self._check_targets)
            if isinstance(result, IdleState):
                if result.busy is not None:
                    return result
                # The last call of a batch may have ended since `run_due`.
                earlier, failed_batches = failed_batches, engine.maintenance.run_batches()
                if failed_batches == earlier:
                    return result
                continue  # the failure of a batch enqueues its failure handlers
            for group, source in result:
                with suppress(GroupNotFound):
                    refill_index(engine, group, source, 1)

    def close(self) -> None:
        """Withdraw the waiter."""
        with self._engine.writer.entry, self._engine.writer.lock:
            self._waiter.cancelled = True
            self._unwatch()

    def _unwatch(self) -> None:
        if self._watched is not None:
            self._watched.joiners.remove(self._waiter)
            self._watched = None

    def _resolve(self) -> Iterator[tuple[QueueState, GroupState | None]]:
        queues, targets = self._engine.queues, self._targets
        selected: Sequence[str | Target] = list(queues) if targets is None else targets
        for _ in selected:
            target = selected[self._position % len(selected)]
            name, group = (target, None) if isinstance(target, str) else target
            if (queue := queues.get(name)) is not None and not is_stream_queue(name):
                if targets is not None and group is None and not queue.groups:
                    yield queue, None
                for each in queue.groups:
                    if each.hold_ms is None and group in {None, each.name}:
                        yield queue, each
            self._position += 1

    def _check_targets(self) -> IdleState | list[tuple[GroupState, int | Timeline]]:
        """Return the state, or the refills that must run before the next check."""
        now = self._engine.now_ms()
        undecided: list[tuple[GroupState, int | Timeline | None]] = []
        due_times: list[int] = []
        for queue, group in self._resolve():
            if group is None:
                if queue.stored and not queue.paused:
                    return self._watch(queue, Backlog(queue.name, None, queue.stored, 0))
                continue
            busy = self._is_busy(group, now)
            if isinstance(busy, _Undecided):
                undecided.append((group, busy.source))
            elif busy:
                group.is_watched = True
                backlog = Backlog(queue.name, group.name, group.waiting, len(group.leases))
                return self._watch(queue, backlog)
            elif group.waiting and not queue.paused and (due := group.index.next_due()):
                due_times.append(due)
        if undecided:
            return [(group, source) for group, source in undecided if source is not None]
        groups = [group for _, group in self._resolve() if group is not None]
        if self._retries and (state := self._watch_step_retries(groups)) is not None:
            return state
        tasks = {k.seq: v.task for g in groups for k, v in g.waiting_runs.items() if k.is_held}
        return IdleState(None, min(due_times, default=None), tasks)

    def _watch_step_retries(self, groups: list[GroupState]) -> IdleState | None:
        """Watch a group with a job that is suspended in a step's backoff, if there is one."""
        ids = [group.id for group in groups if not group.queue.paused and group.count_suspended()]
        if not ids:
            return None
        counts = self._engine.store.query(lambda db: workflows.count_in_backoff(db, ids))
        for group in groups:
            if count := counts.get(group.id):
                group.is_watched = True
                return self._watch(group.queue, Backlog(group.queue.name, group.name, count, 0))
        return None

    def _watch(self, queue: QueueState, backlog: Backlog) -> IdleState:
        self._watched = queue
        queue.joiners.enqueue(self._waiter)
        return IdleState(backlog)

    def _is_active(self, lease: Lease) -> bool:
        """Return whether a lease counts, as all do except that of a job in a long, open wait."""
        if (run := lease.group.waiting_runs.get(lease)) is None or not run.task:
            return True
        query = self._engine.store.query
        waits = query(lambda db: [workflows.get_wait(db, lease.seq, name) for name in run.waits])
        is_cancelled = query(lambda db: journal.get_state(db, lease.seq)).cleanup == "requested"
        return is_cancelled or any(wait is None or wait.state != "open" for wait in waits)

    def _is_busy(self, group: GroupState, now: int) -> bool | _Undecided:
        engine, index = self._engine, group.index
        if any(map(self._is_active, group.leases.values())):
            return True
        if engine.counts_exact and not group.waiting:
            return False
        if group.queue.paused:
            recover_leases(engine, group)
            return any(map(self._is_active, group.leases.values()))
        source = index.needs_refill(1, now)
        if source is None and not (index.retries.heap or index.retries.complete):
            source = index.retries
        if source is not None:
            return _Undecided(source)
        limiter = index.limiter
        if limiter is not None and not self._retries and not limiter.can_deliver(now):
            unfinished = limiter.should_retry or limiter.needs_refill is not None
            return unfinished and _Undecided(limiter.needs_refill)
        return self._has_pending(group)

    def _has_pending(self, group: GroupState) -> bool | _Undecided:
        """Verify the index, which keeps cancelled and expired messages until they are claimed."""
        outdated = False
        for seq in group.index.pending(retries=self._retries):
            if group.id in self._engine.store.unsettled(seq):
                return True
            outdated = True
        if not outdated or group in self._rebuilt:
            return False
        self._rebuilt.add(group)
        rebuild_index(self._engine, group)
        return _Undecided(None)
