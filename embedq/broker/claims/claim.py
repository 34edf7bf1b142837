"""Claims: lease the next messages of a group, verify them, and wait if none are ready."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from itertools import dropwhile
from typing import NamedTuple
from zlib import crc32

from embedq.broker.claims.large_bodies import LARGE_BODY_BYTES, candidate_limit, excess_of
from embedq.broker.claims.ready import Entry, LimiterHooks, Timeline
from embedq.broker.claims.refill import rebuild_index, refill_index
from embedq.broker.core import BarrierTask, CompositeTask, Core, emit_message_event
from embedq.broker.dead_letters import record_dead_letter
from embedq.broker.dispositions import NOT_REPEATED, UNSTARTED
from embedq.broker.jobs import watchers
from embedq.broker.maintenance.expiry import EXPIRED_DETAIL, expire_ahead
from embedq.broker.puts.debounce import SupersedeTask, block_successors
from embedq.broker.puts.encoding import checksum
from embedq.broker.recovery.crash_reports import (
    crash_summary,
    host_crash_error,
    host_crash_summary,
)
from embedq.broker.recovery.lease_recovery import has_start_marker
from embedq.broker.settlement.acks import (
    DropLeasesTask,
    RejectTask,
    ReleaseTask,
    ReleaseUnstartedTask,
)
from embedq.broker.settlement.retries import delaying_leases, limit_claim, next_suspect
from embedq.broker.settlement.settle import Settlement, SettlePairs
from embedq.broker.state import (
    NO_TIMES,
    ClaimOptions,
    GroupState,
    Lease,
    LivenessCheck,
    ProgressSource,
    Waiter,
    Waiters,
)
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import GroupNotFound, LimitExceeded
from embedq.message import ErrorInfo
from embedq.storage.ops import MoveToDead, Op, Redelivery, Start
from embedq.storage.ops.prefetch import Withhold
from embedq.storage.rows import Stored
from embedq.storage.writer import Task

#: After claims have found this many expired messages, the next ones are expired in one batch.
_EXPIRE_AHEAD_AFTER = 24


class ClaimResult(NamedTuple):
    """The result of `settle_and_claim`: the new leases and the stale leases it did not settle."""

    leases: list[Lease]
    stale: list[Lease]


class ClaimTask(Task):
    """Lease the next messages of a group."""

    __slots__ = (
        "_blocked",
        "_dead_letters",
        "_engine",
        "_excess",
        "_group",
        "_index_state",
        "_index_was_empty",
        "_lease_s",
        "_limit",
        "_limit_bytes",
        "_liveness_check",
        "_order",
        "_others",
        "_prefetch",
        "_refused",
        "_session",
        "_start",
        "_withhold",
        "enqueued",
        "leases",
        "needs_refill",
        "oversized",
        "refill_limit",
        "should_retry",
        "waiter",
    )

    _start: Start | None
    _withhold: Withhold | None

    def __init__(
        self,
        engine: Core,
        group: GroupState,
        limit: int,
        lease_s: float,
        session: int | None,
        *,
        waiter: Waiter | None = None,
        prefetch: ProgressSource | None = None,
        liveness_check: LivenessCheck | None = None,
        limit_bytes: bool = False,
    ) -> None:
        super().__init__(limit * 64)
        self._limit_bytes = limit_bytes
        self._liveness_check = liveness_check
        self._prefetch = prefetch
        self._engine = engine
        self._group = group
        self._limit = limit
        self._lease_s = lease_s
        self._session = session
        self.leases: list[Lease] = []
        #: Whether to claim again at once if this claim yields no deliverable message.
        self.should_retry = False
        #: The priority or timeline to load before claiming again.
        self.needs_refill: int | Timeline | None = None
        #: The number of messages for which that load is needed.
        self.refill_limit = limit
        #: The seqs of the leases whose cost exceeds a whole rate.
        self.oversized: Collection[int] = ()
        #: Enqueued if nothing is ready. Cleared if the caller is interrupted.
        self.waiter = waiter
        #: Whether the waiter was enqueued.
        self.enqueued = False

    def prepare(self) -> Sequence[Op]:
        """Take messages from the ready index."""
        group = self._group
        engine = self._engine
        self._dead_letters: list[tuple[MoveToDead, Entry]] = []
        self._blocked: dict[int, SupersedeTask] = {}
        self._others: list[tuple[int, Entry]] = []
        self._order: list[int] = []
        self._excess: list[int] = []
        self.leases = []  # `prepare` runs again after a failed commit
        self.should_retry = False
        self._start = self._withhold = self.needs_refill = None
        self._index_was_empty = False
        self._refused = self._prefetch is not None and not self._may_prefetch()
        if group.queue.paused or self._refused:
            return ()
        now = engine.now_ms()
        limit = min(self._limit, candidate_limit(group)) if self._checks_sizes else self._limit
        self.refill_limit = limit
        index = group.index
        if index.limiter is not None:
            return self._prepare_limited(index.limiter, limit, now)
        suspect = None
        if group.isolated or index.suspects:
            suspect = next_suspect(engine, group)
            limit = self.refill_limit = limit_claim(engine, group, suspect, limit)
            if not limit:
                return ()
        plain = index.take_plain(now) if limit == 1 and self._prefetch is None else None
        if plain is not None:
            return self._start_plain(plain, now)
        self.needs_refill = index.needs_refill(limit, now)
        if self.needs_refill is not None:
            return ()
        fresh, others, self._order = index.take(limit, now, suspect)
        fresh, others = self._requeue_excess(fresh, others)
        self._index_was_empty = not index.has_ready
        return self._deliver(fresh, others, now)

    @property
    def _checks_sizes(self) -> bool:
        return self._limit_bytes and self._group.queue.has_large_bodies

    def _requeue_excess(
        self, fresh: list[int], others: list[tuple[int, Entry]]
    ) -> tuple[list[int], list[tuple[int, Entry]]]:
        """Put back the messages that are too large or must not be prefetched. Return the rest."""
        engine = self._engine
        seqs = self._order or fresh
        if self._checks_sizes:
            self._excess = excess_of(engine, self._group, seqs)
        if self._prefetch is not None and engine.job_watchers.callbacks:
            self._excess = max(self._excess, watchers.from_first_watched(engine, seqs), key=len)
        if not self._excess:
            return fresh, others
        entries = dict(others)
        for seq in self._excess:
            self._group.index.requeue(seq, entries.pop(seq, Entry()))
        excess = set(self._excess)
        return [seq for seq in fresh if seq not in excess], list(entries.items())

    def _deliver(
        self, fresh: list[int], others: list[tuple[int, Entry]], now: int
    ) -> Sequence[Op]:
        """Return the operations for the messages that were taken from the index."""
        if not others:
            return self._start_deliveries(fresh, others, now)
        engine, group = self._engine, self._group
        for seq, older in block_successors(engine, group, dict(others)).items():
            self._blocked[seq] = SupersedeTask(engine, group.queue, seq, older)
        others = self._drop_exhausted(
            [each for each in others if each[0] not in self._blocked], now
        )
        ops = self._start_deliveries(fresh, others, now)
        return [*ops, *[op for task in self._blocked.values() for op in task.prepare()]]

    def _may_prefetch(self) -> bool:
        group, engine = self._group, self._engine
        limits = (group.lowest_max_attempts, group.queue.policy.max_crashes)
        return (self._is_recoverable or 1 not in limits) and engine.prefetched.admit(group.queue)

    @property
    def _is_recoverable(self) -> bool:
        """Whether the next host could read the progress of prefetched deliveries."""
        return self._engine.store.is_local and self._prefetch not in self._engine.prefetched.remote

    def _start_plain(self, seq: int, now: int) -> Sequence[Op]:
        """Fast path of `_start_deliveries` for one plain, fresh message."""
        group = self._group
        engine = self._engine
        counter = engine.next_counter(1)
        self.should_retry = True
        self._start = start = Start(group.id, now, self._session, counter, [seq], [], reads=True)
        start.max_body = LARGE_BODY_BYTES if group.queue.has_large_bodies else None
        lease = Lease(group, seq, 1, counter, engine.monotonic() + self._lease_s, self._session)
        lease.liveness_check = self._liveness_check
        self.leases = [lease]  # set first, so that an interrupted caller can release it
        group.leases[seq] = lease
        return (start,)

    def _prepare_limited(self, limiter: LimiterHooks, limit: int, now: int) -> Sequence[Op]:
        prefetch = self._prefetch is not None
        fresh, others, self._order = limiter.take(limit, now, prefetch=prefetch)
        fresh, others = self._requeue_excess(fresh, others)
        ops = self._deliver(fresh, others, now)
        self.oversized = set(limiter.oversized)
        self.needs_refill = limiter.needs_refill
        self.should_retry |= limiter.should_retry
        self._index_state = _index_state(self._group)
        unstarted = [*self._blocked, *self._excess]
        if self._start is None and not unstarted:
            return ops
        self._group.waiters.wake()  # the limits may allow more than this claim has taken
        return [*ops, *limiter.usage_ops(now), *limiter.refund(unstarted)]

    def _start_deliveries(
        self, fresh: list[int], others: list[tuple[int, Entry]], now: int
    ) -> Sequence[Op]:
        self.should_retry = bool(fresh or others or self._dead_letters or self._blocked)
        if not fresh and not others:
            return [op for op, _ in self._dead_letters]
        group = self._group
        engine = self._engine
        self._others = others
        again = [
            Redelivery(
                seq,
                entry.attempt + 1,
                entry.crashes,
                host_crash_error(engine, entry.crashed_epoch),
                entry.open_outcome,
            )
            for seq, entry in others
        ]
        counter = engine.next_counter(len(fresh) + len(again))
        start = Start(group.id, now, self._session, counter, fresh, again, reads=True)
        start.max_body = LARGE_BODY_BYTES if group.queue.has_large_bodies else None
        self._start = start
        self._register(start)
        dead = [op for op, _ in self._dead_letters]
        if self._prefetch is None or self._is_recoverable:
            return (start, *dead)
        # The next host may have to count each prefetched delivery as a crash.
        seqs = [lease.seq for lease in self.leases]
        crashes = group.queue.policy.max_crashes or 0
        # A put cannot wait for a remote client to report whether the holder of a key is running.
        keys = self._prefetch in engine.prefetched.remote
        self._withhold = Withhold(group.id, seqs, group.lowest_max_attempts, crashes, keys)
        return (start, self._withhold, *dead)

    def withheld(self) -> set[int]:
        """Return the seqs to release: a message that must not be prefetched, and all after it."""
        if self._withhold is None or not (found := self._withhold.withheld):
            return set()
        self.should_retry = False
        seqs = [lease.seq for lease in self.leases]
        return set(dropwhile(lambda seq: seq not in found, seqs))

    def _drop_exhausted(
        self, others: list[tuple[int, Entry]], now: int
    ) -> list[tuple[int, Entry]]:
        """Dead-letter messages at their attempt or crash limit and return the others."""
        group = self._group
        policy = group.queue.policy
        rest = []
        for seq, entry in others:
            crashed = bool(policy.max_crashes) and entry.crashes >= policy.max_crashes
            has_started = entry.crashes > 0 and has_start_marker(self._engine, group, seq)
            if crashed or has_started or self._is_exhausted(seq, entry):
                outcome, error = self._last_interruption(seq, entry)
                last_crashed = entry.crashes and outcome is Outcome.CRASHED
                reason = Reason.CRASHED if crashed or last_crashed else Reason.MAX_ATTEMPTS
                detail = f"{entry.attempt} attempts started, {entry.crashes} crashes"
                if has_started:
                    detail = f"{NOT_REPEATED}; {detail}"
                if entry.crashed_epoch:
                    detail += (
                        f"; last crash: {host_crash_summary(self._engine, entry.crashed_epoch)}"
                    )
                elif error is not None and outcome is Outcome.CRASHED:
                    detail += f"; last crash: {crash_summary(ErrorInfo.decode(error))}"
                op = MoveToDead(group.id, seq, now, reason, detail, "host", outcome, error)
                self._dead_letters.append((op, entry))
            else:
                rest.append((seq, entry))
        return rest

    def _is_exhausted(self, seq: int, entry: Entry) -> bool:
        group, declared = self._group, self._engine.attempt_limits
        if not group.is_exhausted(seq, entry):
            return False
        return entry.max_attempts is not None or not declared.had_higher_limit(group, seq)

    def _last_interruption(self, seq: int, entry: Entry) -> tuple[Outcome, bytes | None]:
        """Return the outcome and error of the last attempt, if it crashed or timed out."""
        row = None if entry.crashed_epoch else self._engine.store.latest(self._group.id, seq)
        if row is not None and row.outcome in {Outcome.CRASHED, Outcome.TIMED_OUT}:
            return Outcome(row.outcome), row.error
        return entry.open_outcome, host_crash_error(self._engine, entry.crashed_epoch)

    def _register(self, start: Start) -> None:
        """Create the leases now, so that later tasks in the same commit see them."""
        group = self._group
        deadline = self._engine.monotonic() + self._lease_s
        counter, session = start.counter, self._session
        leases = [
            Lease(group, seq, 1, number, deadline, session)
            for number, seq in enumerate(start.fresh, counter)
        ]
        counter += len(leases)
        for number, (seq, entry) in enumerate(self._others, counter):
            lease = Lease(group, seq, entry.attempt + 1, number, deadline, session)
            lease.entry = entry
            if entry.suspect:
                group.leased_suspects[lease] = entry
            leases.append(lease)
        if self._order:
            by_seq = {lease.seq: lease for lease in leases}
            leases = [by_seq[seq] for seq in self._order if seq in by_seq]
        self.leases = leases  # set first, so that an interrupted caller can release them
        table = group.leases
        is_timed = self._prefetch is not None and group.queue.policy.retain_ms is not None
        times = NO_TIMES if is_timed else None
        for lease in leases:
            lease.prefetched_by, lease.outcome, lease.times = self._prefetch, UNSTARTED, times
            lease.liveness_check = self._liveness_check
            table[lease.seq] = lease

    def apply(self) -> None:
        """Track the lease deadlines, or enqueue the waiter if nothing was claimed."""
        group = self._group
        for op, entry in self._dead_letters:
            record_dead_letter(self._engine, group, op, entry.key)
        for task in self._blocked.values():
            task.apply()
        start = self._start
        if start is None:
            waiter = self.waiter  # read once: `abandon_claim` clears it without the lock
            if self._became_ready():
                self.should_retry = True
            elif waiter is not None and not self.should_retry and self.needs_refill is None:
                self._enqueue(waiter)
            return
        group.delivered += len(self.leases)
        self._engine.deadlines.add(self.leases[0].deadline, self.leases)

    def _enqueue(self, waiter: Waiter) -> None:
        group = self._group
        if group not in group.queue.groups:
            # The group was just removed, so the waiter would never be woken.
            self.should_retry = True
            return
        # A direct handoff would bypass the limits.
        limit = self._limit if (limiter := group.index.limiter) is None else 0
        if limiter is not None:
            limiter.record_waiter(waiter)
        waiter.claim_options = ClaimOptions(
            group, limit, self._lease_s, self._session, self._liveness_check, self._limit_bytes
        )
        self.enqueued = group.waiters.enqueue(waiter)
        group.queue.has_waiters = True
        if self.enqueued:
            self._engine.maintenance.wake_for(group)

    def _became_ready(self) -> bool:
        """Return whether another task in this commit made a message deliverable.

        That task could not wake this claim, because its waiter was not enqueued yet.
        """
        group = self._group
        if self.should_retry or group.queue.paused or self._refused:
            return False
        if group.index.limiter is not None:
            return self._index_state != _index_state(group)
        if self._index_was_empty and self.waiter is not None and group.index.has_ready:
            return True
        seq = next_suspect(self._engine, group) if group.index.suspects else None
        return seq is not None and not delaying_leases(self._engine, group, seq)

    @property
    def messages(self) -> list[Stored] | None:
        """The messages, if the commit read them."""
        return None if self._start is None else self._start.messages

    def undo(self) -> None:
        """Rebuild the index to restore the messages that were taken."""
        if (limiter := self._group.index.limiter) is not None:
            limiter.undo()
        rebuild_index(self._engine, self._group)


def _index_state(group: GroupState) -> tuple[int, ...]:
    """Return a value that changes when a message is put, requeued or unblocked."""
    wakeups = 0 if group.index.limiter is None else group.index.limiter.wakeups
    return group.queue.puts, len(group.index.entries), len(group.leased_suspects), wakeups


class _NextPrefetch(CompositeTask):
    """Settle prefetched messages and claim further ones. A delay only makes the batches larger."""

    __slots__ = ()

    wakes_late = True


class ClaimRequest:
    """The state of one `settle_and_claim` call, shared by the sync and async drivers.

    A call may need several commits. Only the first includes the settlement.
    """

    __slots__ = (
        "claim",
        "deadline",
        "engine",
        "group",
        "lease_s",
        "limit",
        "limit_bytes",
        "liveness_check",
        "prefetch",
        "session",
        "settlement",
        "stale",
        "task_type",
        "waiter",
    )

    def __init__(
        self,
        engine: Core,
        group: GroupState,
        pairs: SettlePairs,
        limit: int,
        lease_s: float | None,
        session: int | None,
    ) -> None:
        self.engine = engine
        self.group = group
        self.limit = limit
        self.lease_s = group.queue.policy.lease_ms / 1000 if lease_s is None else lease_s
        self.session = session or engine.session
        self.settlement: Settlement | None = Settlement(engine, pairs) if pairs else None
        self.stale: list[Lease] = []
        #: Enqueued if the next claim finds nothing. None if the call must not wait.
        self.waiter: Waiter | None = None
        self.deadline: float | None = None
        #: Set if the claim prefetches. Such a claim must not wait.
        self.prefetch: ProgressSource | None = None
        #: Set if the new leases are renewed automatically.
        self.liveness_check: LivenessCheck | None = None
        #: Whether the limit of `embedq.broker.claims.large_bodies` applies.
        self.limit_bytes = False
        self.task_type: Callable[..., ClaimTask] = ClaimTask

    def allow_wait(self, waiter: Waiter, timeout: float | None) -> None:
        """Let the call wait up to `timeout` seconds for a message."""
        self.waiter = waiter
        self.deadline = None if timeout is None else self.engine.monotonic() + timeout

    def next_task(self) -> Task:
        """Return the next task to commit. Raises GroupNotFound if the group was removed."""
        group = self.group
        if group not in group.queue.groups:
            raise GroupNotFound(f"group {group.name!r} of queue {group.queue.name!r} was removed")
        claim = self.task_type(
            self.engine,
            group,
            self.limit,
            self.lease_s,
            self.session,
            waiter=self.waiter,
            prefetch=self.prefetch,
            liveness_check=self.liveness_check,
            limit_bytes=self.limit_bytes,
        )
        self.claim = claim
        if self.settlement is None:
            return claim
        combined = CompositeTask if self.prefetch is None else _NextPrefetch
        return combined([*self.settlement.tasks, claim])

    def committed(self) -> None:
        """Record the result of the settlement so that it is not committed again."""
        if self.settlement is not None:
            self.stale = self.settlement.stale
            self.settlement = None

    @property
    def exhausted(self) -> bool:
        """Whether an empty claim is final: there is no reason to retry, refill or wait."""
        claim = self.claim
        if claim.leases and self.deadline is not None:  # all of them were undeliverable
            return self.engine.monotonic() >= self.deadline
        return not (claim.should_retry or claim.enqueued) and claim.needs_refill is None

    def after_wait(self, waiter: Waiter, *, woken: bool) -> list[Lease]:
        """Return the leases that a put handed off during the wait."""
        if not woken:
            self.waiter = None  # a wakeup may have raced with the timeout, so claim once more
        return waiter.handed_leases()


def run_claim(request: ClaimRequest, waiter: Waiter | None = None) -> list[Lease]:
    """Run a claim request on the calling thread. `aio.arun_claim` is the async driver."""
    if waiter is None:
        return _claim_loop(request, None)
    try:
        leases = _claim_loop(request, waiter)
    except BaseException:
        abandon_wait(request.engine, request.group.waiters, waiter)
        raise
    waiter.woken = False
    waiter.handoff = ()
    return leases


def _claim_loop(request: ClaimRequest, waiter: Waiter | None) -> list[Lease]:
    engine = request.engine
    group = request.group
    while waiter is None or not waiter.cancelled:
        leases = _commit_claim(request)
        if leases or request.exhausted:
            return leases
        if request.claim.needs_refill is not None:
            refill_index(engine, group, request.claim.needs_refill, request.claim.refill_limit)
        elif request.claim.enqueued and waiter is not None:
            woken = wait_until(engine, group.waiters, waiter, request.deadline)
            if leases := request.after_wait(waiter, woken=woken):
                return leases
    if request.settlement is not None:
        engine.writer.run(request.settlement)
        request.committed()
    abandon_wait(engine, group.waiters, waiter)
    return []


def _commit_claim(request: ClaimRequest) -> list[Lease]:
    task = request.next_task()
    try:
        request.engine.writer.run(task)
        request.committed()
        return deliverable_leases(request.engine, request.claim)
    except BaseException:
        abandon_claim(request.engine, request.group, request.claim)
        raise


def wait_until(engine: Core, waiters: Waiters, waiter: Waiter, deadline: float | None) -> bool:
    """Block until an enqueued waiter is woken, and return False on timeout.

    The waiter is dequeued in either case. The recovery from an interrupted commit repeats wakeups,
    so a signal does not prove that it was.
    """
    woken = waiter.wait(None if deadline is None else deadline - engine.monotonic())
    if woken and not waiter.is_enqueued:
        return True
    with engine.writer.entry, engine.writer.lock:
        if not waiters.remove(waiter):
            waiter.reset()  # clear a signal that arrived in the meantime
    return woken


def abandon_wait(engine: Core, waiters: Waiters, waiter: Waiter) -> None:
    """Dequeue a waiter and pass any wakeup or handed-off leases on to the next one."""
    with engine.writer.entry, engine.writer.lock:
        if not waiters.remove(waiter):
            waiter.reset()
            if waiter.woken:
                waiter.woken = False
                waiters.wake()
        if waiter.claim_options is not None:
            waiter.claim_options.group.notice_demand()
        held, waiter.handoff = waiter.handed_leases(), ()
    if held:
        _stop_renewal(held)
        release_in_background(engine, ReleaseTask(engine, held[0].group, held))


def abandon_claim(engine: Core, group: GroupState, claim: ClaimTask) -> None:
    """Release the messages of a claim whose caller was interrupted."""
    claim.waiter = None  # the claim may not have been committed yet
    release_in_background(engine, ReleaseAbandonedTask(engine, group, claim))


def release_in_background(engine: Core, release: Task) -> None:
    """Submit a release for a coroutine or an interrupted caller, which cannot wait for it."""
    engine.pending_releases.send(BarrierTask([release]))


def _stop_renewal(leases: Sequence[Lease]) -> None:
    """Let abandoned leases expire if their release fails, although their claimant is alive."""
    for lease in leases:
        lease.liveness_check = None


class ReleaseAbandonedTask(ReleaseTask):
    """Release the leases of a claim whose caller was interrupted."""

    __slots__ = ("_claim",)

    def __init__(self, engine: Core, group: GroupState, claim: ClaimTask) -> None:
        super().__init__(engine, group, ())
        self._claim = claim

    def prepare(self) -> Sequence[Op]:
        """Read the claim's leases only now, when the claim itself has been prepared."""
        self._leases: Sequence[Lease] = self._claim.leases
        _stop_renewal(self._leases)
        ops = super().prepare()
        if (limiter := self._group.index.limiter) is not None:
            limiter.keep_turns(lease.seq for lease in self._valid)
        return ops

    def _report(self, count: int) -> None:
        if self._leases[0].prefetched_by is None:
            super()._report(count)
        else:
            self._group.delivered -= count


def deliverable_leases(engine: Core, claim: ClaimTask) -> list[Lease]:
    """Return the claim's deliverable leases and settle the others."""
    good, bad = check_messages(engine, claim)
    if bad:
        settle_undeliverable(engine, bad)
    return good


def check_messages(
    engine: Core, claim: ClaimTask
) -> tuple[list[Lease], list[tuple[Lease, Stored | None]]]:
    """Attach messages to the leases and split them into deliverable and undeliverable ones."""
    leases = claim.leases
    if not leases:
        return leases, []
    messages = claim.messages
    if messages is None:
        messages = engine.store.messages([lease.seq for lease in leases])
    by_seq = {message[0]: message for message in messages}
    now, withheld = engine.now_ms(), claim.withheld()
    good: list[Lease] = []
    bad: list[tuple[Lease, Stored | None]] = []
    for lease in leases:
        message = by_seq.get(lease.seq)
        if message is None:
            bad.append((lease, None))
            continue
        if lease.entry is not None and lease.entry.resumed_at:
            # The consumer must not report the suspension as time spent waiting for a worker.
            message = message._replace(due=lease.entry.resumed_at)
        lease.message = message
        body, headers = message.body, message.headers
        expires = message.expires
        try:
            crc = crc32(body) if headers is None else crc32(body, crc32(headers))
            valid = crc == message.crc and (expires is None or expires > now)
        except TypeError:  # corruption changed the type of a column
            valid = False
        if not valid or lease.seq in withheld or lease.seq in claim.oversized:
            bad.append((lease, message))
            continue
        good.append(lease)
        if len(body) > LARGE_BODY_BYTES:
            lease.group.queue.has_large_bodies = True
    return good, bad


def _is_corrupt(message: Stored) -> bool:
    try:
        return message.crc != checksum(message.headers, message.body)
    except TypeError:
        return True


def _is_unexpired(message: Stored, now: int) -> bool:
    expires: object = message.expires  # corruption can change its type
    return expires is None or (isinstance(expires, int) and expires > now)


def _reject_cost(engine: Core, lease: Lease, problem: str) -> RejectTask:
    task = RejectTask(engine, lease.group, [lease], Reason.REJECTED, problem, "host")
    task.cause = ErrorInfo(LimitExceeded.__name__, problem).encode()
    return task


def settle_undeliverable(engine: Core, bad: list[tuple[Lease, Stored | None]]) -> None:
    """Settle the leases of one group's deleted, corrupt, expired, refused or withheld messages."""
    group = bad[0][0].group
    deleted, corrupt, expired, withheld = [], [], [], []
    for lease, message in bad:
        if message is None:
            deleted.append(lease)
        elif _is_corrupt(message):
            emit_message_event(engine, "corrupt", group, lease.seq)
            corrupt.append(lease)
        elif _is_unexpired(message, engine.now_ms()):
            withheld.append(lease)
        else:
            emit_message_event(engine, "expired", group, lease.seq)
            expired.append(lease)
    oversized: dict[Lease, str] = {}
    if (limiter := group.index.limiter) is not None:
        with engine.writer.entry, engine.writer.lock:
            limiter.keep_turns(lease.seq for lease, _ in bad)
            problems = limiter.oversized
            oversized = {each: problems[each.seq] for each in withheld if each.seq in problems}
    mismatch = "the stored checksum does not match the body"
    tasks = [
        DropLeasesTask(engine, group, deleted),
        RejectTask(engine, group, corrupt, Reason.CORRUPT, mismatch, "host"),
        RejectTask(engine, group, expired, Reason.EXPIRED, EXPIRED_DETAIL, "host"),
        ReleaseUnstartedTask(engine, group, [each for each in withheld if each not in oversized]),
        *(_reject_cost(engine, lease, problem) for lease, problem in oversized.items()),
    ]
    engine.writer.run(CompositeTask(tasks))
    group.expired_claims += len(expired)
    if expired and group.expired_claims >= _EXPIRE_AHEAD_AFTER:
        # After a large batch, the next expired message starts another batch immediately.
        group.expired_claims = expire_ahead(engine, group, expired[-1].seq)
