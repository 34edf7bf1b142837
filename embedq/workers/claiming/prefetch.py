"""Adaptive prefetching for threads, tasks and worker processes.

A consumer with a fast handler claims several messages in one commit and acknowledges them with its
next claim. Three mechanisms keep that from changing the delivery semantics:

- A progress table records each start and outcome. The host reads it after a crash, and before an
  operation that depends on which messages are running (see `broker.prefetched`). A client on
  another machine reports them instead (see `ipc.client.permits`).
- Recall counters stop a prefetched message from starting after a pause, purge, cancel or more
  urgent put.
- A background thread commits the outcomes and releases the unstarted messages after `HOLD_S`, so a
  slow handler call does not delay other messages.

With PostgreSQL, or on another machine, that record can be lost with the process, and finished
messages then run again. Prefetching there needs an explicit `prefetch`.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice
from time import perf_counter
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast
from weakref import WeakSet

from embedq.broker.backend import Backend
from embedq.broker.claims.ready import PRIORITY_LEVELS
from embedq.broker.claims.recalls import SUSPENDED, Recalls
from embedq.broker.dispositions import ACK, UNSTARTED, Ack, Nack, Released
from embedq.broker.state import Lease
from embedq.ipc.progress.tracker import make_tracker
from embedq.support.locks import new_lock
from embedq.support.wakeup import Wakeup
from embedq.workers.calling.invocation import Settlements
from embedq.workers.calling.runner import Runner, count_released
from embedq.workers.claiming.permit_window import PermitWindow
from embedq.workers.consumer.options import PREFETCH_MAX
from embedq.workers.supervision import MAX_BACKOFF_S, MIN_BACKOFF_S, supervised_thread

if TYPE_CHECKING:
    from embedq.ipc.client.engine import Fetch
    from embedq.ipc.client.handles import RemoteLease

#: One claim covers about this many seconds of work.
PREFETCH_S: Final = 0.02
#: Seconds after a claim until its outcomes are committed and its unstarted messages released.
HOLD_S: Final = 0.1
#: Handler calls before the first prefetch, and after one that was mostly wasted.
WARMUP_CALLS: Final = 16
#: The target size of the bodies of one claim, estimated from the previous ones.
PREFETCH_BYTES: Final = 4 << 20
#: Handler calls without prefetching after the queue was empty, where it costs an extra request.
_IDLE_CALLS: Final = 2
#: In a remote client, it doubles up to this limit with each claim that returns few messages. The
#: host may have withheld the others, which costs a commit.
_MAX_IDLE_CALLS: Final = 128
_FEW_MESSAGES: Final = 16
#: The factor by which the claim size can grow.
_GROWTH: Final = 4
#: The weight of a new sample in the moving average of handler durations.
_SMOOTHING: Final = 0.3
#: A retry with a shorter delay is due by the next claim.
_IMMEDIATE_RETRY_S: Final = 0.001
_PRIORITIES: Final = frozenset(range(PRIORITY_LEVELS))
_TICK_S: Final = 0.02
_CLOSE_TIMEOUT_S: Final = 2.0


class Prefetcher:
    """The progress tracker and flush thread that the consumers of a backend share. Thread-safe."""

    def __init__(self, backend: Backend) -> None:
        self.tracker = make_tracker(backend)
        self._buffers: set[PrefetchBuffer] = set()
        self._registered: WeakSet[PrefetchBuffer] = WeakSet()
        self._wakeup = threading.Event()
        self._lock = new_lock()
        self._thread: threading.Thread | None = None
        self._closed = False

    def capacity(self) -> int:
        """Return how many messages one claim may prefetch. The first call starts the thread."""
        with self._lock:
            if self._closed:
                return 0
            if self._thread is None:
                thread = supervised_thread(self._run, "embedq-prefetch")
                try:
                    thread.start()
                except RuntimeError:  # The system's thread limit is reached.
                    return 0
                self._thread = thread
        return self.tracker.free_slots() // 4  # Leave room for concurrent claims.

    def register(self, buffer: PrefetchBuffer) -> None:
        """Add a buffer whose plan `close` discards."""
        with self._lock:
            self._registered.add(buffer)

    def watch(self, buffer: PrefetchBuffer) -> None:
        """Flush a buffer when its deadline has passed."""
        self._buffers.add(buffer)
        self._wakeup.set()

    def unwatch(self, buffer: PrefetchBuffer) -> None:
        """Undo `watch`."""
        self._buffers.discard(buffer)

    def _open_tracker(self) -> None:
        """Open the tracker, and retry with a backoff after an error such as a full disk."""
        delay_s = MIN_BACKOFF_S
        while not self._closed and not self.tracker.open():
            self._wakeup.wait(delay_s)
            self._wakeup.clear()
            delay_s = min(2 * delay_s, MAX_BACKOFF_S)

    def _run(self) -> None:
        self._open_tracker()  # It blocks, so it must not run on a consumer's event loop.
        while not self._closed:
            if not self._buffers:
                self._wakeup.wait()
                self._wakeup.clear()
            if not self._closed:
                time.sleep(_TICK_S)
            for buffer in self._buffers.copy():
                buffer.flush_if_overdue()
        self.tracker.close()

    def close(self) -> None:
        """Stop the thread. Call it after the consumers have stopped."""
        with self._lock:
            self._closed = True
            buffers = list(self._registered)
        self._wakeup.set()
        if self._thread is not None:
            self._thread.join(_CLOSE_TIMEOUT_S)
        for buffer in buffers:
            buffer.discard_plan()


class PrefetchPlan(NamedTuple):
    """The size of a claim, the queue's recall counters, and their values before the claim."""

    limit: int
    counters: Sequence[int]
    expected: Sequence[int]
    recalls: Recalls | None = None


class PrefetchBuffer:
    """The unstarted messages and uncommitted outcomes of one thread, task pool or worker process.

    The owner calls `plan`, claims and calls `fill`; then `take` and `finish` for each message;
    then `collect`, commits and calls `committed`. Other threads may collect too.

    `on_permits` is called on another thread when the host has answered a request for permits.
    """

    def __init__(
        self,
        runner: Runner,
        prefetcher: Prefetcher,
        concurrency: int = 1,
        on_permits: Callable[[], object] | None = None,
    ) -> None:
        spec = runner.spec
        self.tracker = prefetcher.tracker
        self.waiting: deque[Lease] = deque()
        self.finished: Settlements = []
        #: Whether `finished` must be committed before another message starts.
        self.must_commit = False
        #: When the flush thread empties the buffer, or 0.0 if it is not watching.
        self.deadline = 0.0
        #: The duration of the latest handler call.
        self.last_call_s = 0.0
        self._runner = runner
        self._prefetcher = prefetcher
        self._concurrency = concurrency
        rates = [each for each in spec.limits if spec.may_have_rate(each)]
        # Only the first message of a claim can have a rate, and it must start immediately.
        all_have_rates = any(each.scope is None for each in rates)
        disabled = spec.options.batch is not None or spec.harness is not None or all_have_rates
        # A pipelined claim skips the limit keys of the waiting messages, which changes the order.
        keeps_order = (
            bool(spec.limits)
            and spec.pool_options.prefetch is None
            and spec.pool_options.concurrency == 1
        )
        # `Quota.set` can add a rate at any time.
        self._may_pipeline = not (rates or keeps_order or spec.quotas)
        self._maximum = 1 if disabled else spec.pool_options.prefetch or PREFETCH_MAX
        #: Whether the default applies, which needs a progress table that may not exist yet.
        self._awaits_table = spec.pool_options.prefetch is None and not self.tracker.is_recoverable
        #: By default, a consumer does not prefetch where that could change what is stored.
        self._strict = spec.pool_options.prefetch is None
        self._lock = new_lock()
        #: Held during a flush, so that the next claim cannot overtake the released messages.
        self._flush_lock = new_lock()
        self._flush_backoff_s = 0.0
        self._plan = PrefetchPlan(0, (), ())
        #: The group's `lowest_max_attempts` at the latest prefetch, or 0 before the first.
        self._lowest_max_attempts = 0
        #: A claim that is in flight while the waiting messages are handled.
        self._pipelined: tuple[PrefetchPlan, Fetch] | None = None
        self._size = _GROWTH * concurrency
        self._warmup = WARMUP_CALLS
        self._idle_calls = _IDLE_CALLS
        self._duration_s = 0.0
        #: Totals since the last call of `plan`.
        self._calls = self._bytes = self._wasted = 0
        self._busy_s = 0.0
        self._answered = Wakeup()
        self._window = PermitWindow(runner.backend, concurrency, on_permits or self._answered.set)
        #: When messages that need permits were last added, or 0.0.
        self._filled_at = 0.0
        prefetcher.register(self)

    def discard_plan(self) -> None:
        """Replace the plan with a recalled one, because its counters keep a file mapped."""
        plan = self._plan
        self._plan = PrefetchPlan(0, [each + 1 for each in plan.expected], plan.expected)

    def plan(self, needed: int = 1) -> PrefetchPlan | None:
        """Plan a claim for more than `needed` messages, or return None to claim only those."""
        if self._awaits_table:
            self._awaits_table = not self.tracker.is_recoverable
        if self._maximum <= needed or self._awaits_table or not self._calls:
            return None
        limit = self._next_size()
        if limit <= needed or not self._policy_allows_prefetch():
            return None
        limit = min(limit, self._prefetcher.capacity())
        recalls = self.tracker.recalls()
        if limit <= needed or recalls is None:
            return None
        counters = recalls.row(self._runner.group.queue.id)
        expected = counters.tolist()
        return None if expected[SUSPENDED] else PrefetchPlan(limit, counters, expected, recalls)

    @property
    def claim_options(self) -> dict[str, Any]:
        """The extra arguments for a planned claim."""
        return self.tracker.options_for(2 * self._window.size)

    def _next_size(self) -> int:
        """Update the estimates from the calls since the last claim, and return the claim size."""
        calls, body_bytes, mean_s = self._calls, self._bytes, self._busy_s / self._calls
        # A slowdown takes effect immediately.
        self._duration_s = max(mean_s, self._duration_s + _SMOOTHING * (mean_s - self._duration_s))
        self._warmup -= calls
        if self._wasted:
            self._size = max(calls, _GROWTH * self._concurrency)
            if calls < _GROWTH:
                self._warmup = WARMUP_CALLS
        else:
            self._size = max(self._size, _GROWTH * calls)
        self._window.resize(self._duration_s)
        if self._filled_at:  # With the waits for permits, the claim must end before its deadline.
            by_pace = int(calls * HOLD_S / 2 / (perf_counter() - self._filled_at))
            self._size = max(min(by_pace, _GROWTH * calls, self._size), 2 * self._window.size)
        self._calls = self._bytes = self._wasted = 0
        self._busy_s = self._filled_at = 0.0
        per_slot = int(PREFETCH_S / max(self._duration_s, 1e-6))
        if self._warmup > 0 or per_slot <= 1:
            return 1
        by_bytes = PREFETCH_BYTES * calls // max(body_bytes, 1)
        return min(self._size, self._maximum, per_slot * self._concurrency, by_bytes)

    def _policy_allows_prefetch(self) -> bool:
        policy = self._runner.group.queue.policy
        if policy.max_length is not None:
            return False  # The host would refuse.
        is_history_exact = policy.retain_ms is None or self.tracker.has_times()
        return not self._strict or (policy.max_crashes != 1 and is_history_exact)

    def fill(self, plan: PrefetchPlan, leases: Sequence[Lease], alive: Callable[[], bool]) -> None:
        """Add the result of a planned claim. The leases are renewed while `alive()` is true."""
        if self.tracker.is_remote and len(leases) < min(plan.limit, _FEW_MESSAGES):
            self._warmup = len(leases) + self._idle_calls
            self._idle_calls = min(2 * self._idle_calls, _MAX_IDLE_CALLS)
        elif leases:
            self._idle_calls = max(self._idle_calls // 2, _IDLE_CALLS)
        else:
            self._warmup = _IDLE_CALLS
        if not leases:
            return
        usable = self.tracker.track(leases, alive)
        self._lowest_max_attempts = leases[0].group.lowest_max_attempts or sys.maxsize
        if plan.recalls is not self.tracker.recalls():
            usable = 0  # The host has changed, and does not update the plan's counters.
        if self._strict:
            usable = self._count_prefetchable(leases[:usable])
        with self._lock:
            self._plan = plan
            self.waiting.extend(leases[:usable])
            if usable < len(leases):
                self.finished += [(lease, UNSTARTED) for lease in leases[usable:]]
                self.must_commit = True
                self._wasted += len(leases) - usable
                self._warmup = usable + 1
            self.deadline = perf_counter() + HOLD_S
            self._filled_at = perf_counter() if leases[0].needs_permit else 0.0
            self._prefetcher.watch(self)

    def _count_prefetchable(self, leases: Sequence[Lease]) -> int:
        """Count the messages before the first one that must be claimed on its own."""
        is_serial = self._runner.spec.pool_options.concurrency == 1
        default_attempts = leases[0].group.lowest_max_attempts if leases else 0
        for count, lease in enumerate(leases):
            is_plain = lease.entry is None and lease.message.max_attempts is None
            if is_plain and lease.attempt < default_attempts:  # A fast path for the usual case.
                continue
            # If the progress table were lost, a crash would dead-letter an at-risk message
            # unstarted. The next message of an ordering key may precede the prefetched ones.
            if _is_at_risk(lease) or (is_serial and lease.message.key is not None):
                return count
        return len(leases)

    def pipeline(self, plan: PrefetchPlan, fetch: Callable[[Settlements, int], Fetch]) -> None:
        """Send the outcomes so far with the next claim, without waiting for the response."""
        with self._flush_lock:
            if not (self._may_pipeline and self.waiting) or self.must_commit:
                return
            settlements = self.collect(keep_waiting=True)
            try:
                self._pipelined = (plan, fetch(settlements, plan.limit))
            except Exception:  # noqa: BLE001 - the next blocking claim reports a lasting error
                self.add(settlements)

    def advance(self, alive: Callable[[], bool]) -> int:
        """Refill from the pipelined claim, if it is still valid. Return the number of messages."""
        with self._flush_lock:
            if self._pipelined is None or self._wasted or self.must_commit or self._is_overdue():
                return 0
            plan = self._pipelined[0]
            self.fill(plan, self._receive_pipelined(), alive)
            return len(self.waiting)

    def _receive_pipelined(self) -> Sequence[Lease]:
        if self._pipelined is None:
            return ()
        (_, fetch), self._pipelined = self._pipelined, None
        try:
            return fetch.result()
        except Exception:  # noqa: BLE001 - the next blocking claim reports a lasting error
            self.add(fetch.pairs)
            return ()

    def take(self) -> Lease | None:
        """Record the start of the next message and return it, or None if the owner must claim.

        If messages are still waiting after None, the next one lacks its permit.
        """
        try:
            lease = self.waiting.popleft()  # Atomic, so the usual case needs no lock.
        except IndexError:
            return None
        message, plan = lease.message, self._plan
        priority = message.priority
        if priority not in _PRIORITIES:  # The checksum does not cover this column.
            priority = 0
        if (
            plan.counters[priority] == plan.expected[priority]
            and perf_counter() < self.deadline
            and lease.group.leases.get(lease.seq) is lease  # `is_held`, inlined
            and (message.expires is None or message.expires > self._runner.backend.now_ms())
        ):
            if lease.needs_permit and not self._use_permit(cast("RemoteLease", lease)):
                return None
            self.tracker.started(lease)
            # Check again: the host releases recalled messages whose start it has not seen.
            if plan.counters[priority] == plan.expected[priority]:
                return lease
        self._give_back(lease)
        return None

    def _give_back(self, lease: Lease) -> None:
        """Release a message that must not start, and all that wait behind it."""
        self.tracker.ended([(lease, UNSTARTED)])
        with self._lock:
            self.waiting.appendleft(lease)
            self._release_waiting()

    def _use_permit(self, lease: RemoteLease) -> bool:
        """Return whether a message may start. Otherwise, it waits again or is released."""
        if not (is_permitted := lease.use_permit()):
            if lease.permit is False:
                self._give_back(lease)
                return False
            self.waiting.appendleft(lease)
        with self._lock:
            upcoming = list(islice(self.waiting, 2 * self._window.size - 1))
        self._window.ask(upcoming)
        return is_permitted

    def wait_for_permit(self) -> None:
        """Block briefly if `take` has returned None although messages are waiting."""
        self._answered.wait(_TICK_S)

    def _release_waiting(self) -> None:
        with suppress(IndexError):
            while True:  # From the right, so that a concurrent `take` never skips a message.
                self.finished.append((self.waiting.pop(), UNSTARTED))
                self._wasted += 1

    def finish(self, leases: Sequence[Lease], settlements: Settlements, seconds: float) -> None:
        """Record the outcome of a handler call that took `seconds`."""
        self.last_call_s = seconds
        recoverable = self.tracker.ended(settlements)
        if not settlements:  # The handler has settled its message.
            self.tracker.forget(leases)
        with self._lock:
            self.finished += settlements
            if self._maximum == 1 or self._awaits_table:
                return  # The next claim commits the outcome, and needs no estimates.
            for lease, disposition in settlements:
                if disposition is ACK and recoverable:
                    continue
                # `_is_at_risk` parses the body of a call, which a plain message does not need.
                is_safe = (
                    lease.entry is None
                    and lease.message.max_attempts is None
                    and lease.attempt < self._lowest_max_attempts
                ) or not _is_at_risk(lease)
                if not (recoverable and is_safe and isinstance(disposition, Ack)):
                    self.must_commit = True
                    if isinstance(disposition, Nack) and disposition.delay_s < _IMMEDIATE_RETRY_S:
                        # The retry precedes the waiting messages. The claim that commits the
                        # failure cannot return it yet, so that claim must not prefetch.
                        self._release_waiting()
                        self._warmup = max(self._warmup, self._calls + 2)
        self._calls += 1
        self._busy_s += seconds
        for lease in leases:
            self._bytes += len(lease.message.body)
        if not self.deadline and self._strict and not self._count_prefetchable(leases):
            self._warmup = WARMUP_CALLS  # The following messages are probably similar.

    def add(self, settlements: Settlements) -> None:
        """Add settlements to be returned by the next `collect`."""
        with self._lock:
            self.finished += settlements

    @property
    def is_flushing(self) -> bool:
        """Whether the flush thread is committing. The owner must not claim or exit meanwhile."""
        return self._flush_lock.locked()

    def collect(self, *, keep_waiting: bool = False) -> Settlements:
        """Remove and return the outcomes, with a release for each unstarted message."""
        with self._lock:
            if self.deadline and not keep_waiting:
                self._release_waiting()
                self.deadline = 0.0
                self._prefetcher.unwatch(self)
            settlements, self.finished = self.finished, []
            self.must_commit = False
        return settlements

    def collect_after_flush(self) -> Settlements:
        """Like `collect`, but first wait for a flush or pipelined claim that is in progress."""
        with self._flush_lock:
            return self._collect_all()

    def _collect_all(self) -> Settlements:
        if self._pipelined is not None:
            self.add([(lease, UNSTARTED) for lease in self._receive_pipelined()])
        return self.collect()

    def committed(self, settlements: Settlements) -> None:
        """Free the progress slots of collected settlements after their commit."""
        self.tracker.forget([lease for lease, _ in settlements])

    def flush_if_overdue(self) -> None:
        """Commit the outcomes and release the unstarted messages if the deadline has passed."""
        if not self._is_overdue():
            return
        with self._flush_lock:
            if not self._is_overdue():
                return
            settlements = self._collect_all()
            try:
                stale = self._runner.backend.settle(settlements)
            except Exception as error:  # noqa: BLE001 - reported, then retried
                self.add(settlements)
                if not self._runner.report_error(error):
                    self._retry_flush()
            else:
                self._flush_backoff_s = 0.0
                if count_released(settlements):
                    self._runner.record_commit(settlements, stale)
                self.committed(settlements)

    def _is_overdue(self) -> bool:
        if (self.waiting or self._pipelined) and self._plan.counters[SUSPENDED]:
            return True  # The counters are retired, so the host cannot recall these messages.
        return 0.0 < self.deadline <= perf_counter()

    def _retry_flush(self) -> None:
        self._flush_backoff_s = min(max(2 * self._flush_backoff_s, MIN_BACKOFF_S), MAX_BACKOFF_S)
        with self._lock:
            self.deadline = perf_counter() + self._flush_backoff_s
            self._prefetcher.watch(self)


def split_releases(settlements: Settlements) -> tuple[Settlements, Settlements]:
    """Return the releases and the other settlements.

    The releases need their own commit, because a claim in the same commit would skip the released
    messages (guarantee P9).
    """
    releases: Settlements = [pair for pair in settlements if type(pair[1]) is Released]
    if not releases:
        return releases, settlements
    return releases, [pair for pair in settlements if type(pair[1]) is not Released]


def _is_at_risk(lease: Lease) -> bool:
    """Whether one more crash could dead-letter the message."""
    return 0 < lease.max_attempts <= lease.attempt or lease.is_suspect
