"""The engine: the host's interface for putting, claiming and settling messages in one store."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from functools import cached_property, partial
from itertools import repeat
from typing import TYPE_CHECKING, Any, Final, Self
from zlib import crc32

from embedq.broker.claims.claim import ClaimRequest, ClaimResult, ClaimTask, run_claim
from embedq.broker.claims.leases import Deadlines, PendingReleases, RecoveredLeases, counter_before
from embedq.broker.claims.prefetched import Prefetched
from embedq.broker.claims.recalls import Recalls
from embedq.broker.claims.refill import rebuild_index
from embedq.broker.claims.single import AckOneTask, claim_one
from embedq.broker.core import HANDLER_OF, ExclusiveOpsTask
from embedq.broker.dispositions import ACK, RELEASED, Disposition, Nack, Rejected
from embedq.broker.jobs.failure_handlers import enqueue_handlers
from embedq.broker.jobs.resumption import finish_commit
from embedq.broker.jobs.waiters import JobWaiters
from embedq.broker.limits.quotas import Quotas
from embedq.broker.maintenance.maintenance import Maintenance, SaveCounts
from embedq.broker.maintenance.purge import cancel_messages
from embedq.broker.monitoring.consumer_metrics import MetricsRegistry
from embedq.broker.monitoring.processes import ProcessRegistry
from embedq.broker.monitoring.recorder import HistoryRecorder
from embedq.broker.puts.encoding import body_too_large, check_batch, check_drafts, row_from_draft
from embedq.broker.puts.multi_put import MultiQueueRequest
from embedq.broker.puts.put import PlainPut, RowsPut, put_bounded, run_put
from embedq.broker.queues import queue_defaults, registry
from embedq.broker.queues.deletion import drop_deleted
from embedq.broker.recovery.crash_reports import host_crash_summary
from embedq.broker.redaction.redaction import Redact, safe_redactor
from embedq.broker.settlement.acks import AckTask, ReleaseTask
from embedq.broker.settlement.attempt_limits import JobLimits
from embedq.broker.settlement.declared_limits import DeclaredLimits
from embedq.broker.settlement.retries import expire_leases
from embedq.broker.settlement.settle import Settlement, SettlePairs, settle_by_seq
from embedq.broker.state import (
    GroupState,
    KeyTail,
    Lease,
    LivenessCheck,
    ProgressSource,
    QueueState,
    Waiter,
)
from embedq.clock import Clock, SystemClock, parse_duration
from embedq.envelope.ids import MessageIds
from embedq.envelope.lifecycle import Outcome
from embedq.errors import ForkedBroker, GroupNotFound, StaleLease, StoreClosed
from embedq.limits import LIMITS, Limits
from embedq.message import Draft, ErrorInfo, Receipt
from embedq.policy import QueuePolicy
from embedq.storage.ops import OpenSession, PutPlain
from embedq.storage.ops.groups import MarkAttemptLimits
from embedq.storage.read.limits import has_limits
from embedq.storage.read.reader import DatabaseReader
from embedq.storage.rows import Stored
from embedq.storage.store import Store
from embedq.storage.writer import Task, Writer
from embedq.support.fork import on_fork
from embedq.telemetry.events import Counts, Events

if TYPE_CHECKING:
    from embedq.broker.admin import Admin
    from embedq.broker.aio import LoopWaiter
    from embedq.broker.producer_admin.admin import ProducerAdmin
    from embedq.storage.backup import BackupReport
    from embedq.storage.verify import Verifier

#: Stored token of the listener session, shared by all hosts of a database. It cannot collide with
#: the token of an IPC client, which has 16 bytes.
_LISTENER_TOKEN: Final = b"listeners"


class Engine:
    """The queues of one store. Use `embedq.broker.host.open_engine` to create one.

    All methods are thread-safe. A method that changes the store returns once the change is
    durable, and raises a StorageError if the commit fails. The async variants never block the
    event loop. The engine owns the store: `close` closes it.
    """

    def __init__(
        self,
        store: Store,
        *,
        clock: Clock | None = None,
        limits: Limits = LIMITS,
        session: str | None = None,
        verifier: Verifier | None = None,
    ) -> None:
        self.store = store
        self.limits = limits
        self.key_file = None
        self.handshakes = 0
        self.clock = clock or SystemClock()
        self.monotonic = self.clock.monotonic
        self._time = self.clock.time
        self.load_chunk = limits.load_chunk
        self.deadlines = Deadlines()
        self._create_job_state()
        self.limit_key_waiters = JobWaiters()
        self.quotas = Quotas()
        self.metrics_registry = MetricsRegistry()
        self.process_registry = ProcessRegistry(self.monotonic, self.now_ms())
        self.recalls = Recalls()
        self.ids = MessageIds(store.key)
        self.events = Events(self.clock)
        self.events.add_source(self._event_counts)
        self.queues = registry.load_queues(self)
        self.queue_defaults = queue_defaults.load_defaults(store)
        store.keep_attempts(limits.attempts_kept)
        self.counts_exact = store.clean
        self.interruptions = 0
        self.recovered_leases: RecoveredLeases | None = None
        self._counter = counter_before(store.epoch)
        self._closed = False
        self._redact: Redact | None = None
        self._aput: Callable[[QueueState, bytes, int], Awaitable[int]] | None = None
        self.writer = Writer(
            store,
            self,
            max_tasks=limits.group_max_ops,
            max_bytes=limits.group_max_bytes,
            clock=self.clock,
            after_apply=partial(finish_commit, self),
        )
        self.attempt_limits = DeclaredLimits(store, self.writer, self.groups())
        self.history: HistoryRecorder = HistoryRecorder(self)
        self.pending_releases = PendingReleases(self.writer)
        self.prefetched = Prefetched(self.writer, self.settle, lambda: self.recalls)
        # `finish_commit` uses the maintenance scheduler, so create it before the first commit.
        self.maintenance: Maintenance = Maintenance(self, verifier)
        own = OpenSession(session or f"host-{os.getpid()}", self.now_ms())
        listeners = OpenSession("listeners", self.now_ms(), _LISTENER_TOKEN)
        self.writer.run(ExclusiveOpsTask([own, listeners, MarkAttemptLimits()]))
        self.session = own.id
        self.listener_session = listeners.id
        self.opened_at = self.monotonic()
        self.reader = DatabaseReader(store.query, self.ids, self.clock, self.opened_at)
        store.workflows.now_ms = self.now_ms
        store.dead_jobs.before_commit = partial(enqueue_handlers, self)
        self._load_limits()
        on_fork(self)

    def _load_limits(self) -> None:
        """Apply the stored limits and quotas. A database without any does not need the limiter."""
        is_in_use = self.quotas.by_name or any(group.index.limiter for group in self.groups())
        if is_in_use or self.store.query(has_limits):
            from embedq.broker.limits.declarations import load_limits  # noqa: PLC0415

            load_limits(self)

    def _create_job_state(self) -> None:
        self.job_waiters = JobWaiters()
        self.job_watchers = JobWaiters()
        self.result_waits: dict[Lease, set[int]] = {}
        self.finishing_writes: dict[int, float] = {}
        self.running_steps: dict[int, tuple[Lease, dict[str, int]]] = {}
        self.write_turns: dict[str, tuple[str, float]] = {}

    @property
    def path(self) -> str:
        """The database path, or ":memory:"."""
        return str(getattr(self.store, "path", ":memory:"))

    @cached_property
    def admin(self) -> Admin:
        """The administrative operations, which a producer does not load."""
        from embedq.broker.admin import Admin  # noqa: PLC0415

        return Admin(self)

    @cached_property
    def producer_admin(self) -> ProducerAdmin:
        """The part of `admin` that a producer needs."""
        from embedq.broker.producer_admin.admin import ProducerAdmin  # noqa: PLC0415

        return ProducerAdmin(self)

    @property
    def redact(self) -> Redact | None:
        """The function that removes secrets from error text before it is stored or shown."""
        return self._redact

    @redact.setter
    def redact(self, redact: Redact | None) -> None:
        self._redact = redact
        self.events.hide = None if redact is None else safe_redactor(redact)

    @property
    def local_engine(self) -> Engine:
        """This engine."""
        return self

    @property
    def host_pid(self) -> int:
        """The id of this process."""
        return os.getpid()

    @property
    def failure(self) -> Exception | None:
        """The error that has stopped the store, unless it was closed normally."""
        return None if isinstance(self.store.stopped, StoreClosed) else self.store.stopped

    def wait_for_job(self, seq: int, timeout: float) -> None:
        """Call `Admin.job_wait`."""
        self.admin.job_wait(seq, timeout)

    def watch_job(self, seq: int, seen: bytes, timeout: float) -> bool:
        """Call `Admin.job_watch`."""
        return self.admin.job_watch(seq, seen, timeout)

    def now_ms(self) -> int:
        """Return the wall-clock time in milliseconds."""
        return int(self._time() * 1000)

    def next_counter(self, count: int) -> int:
        """Reserve `count` fencing tokens and return the first. Requires the writer lock."""
        first = self._counter + 1
        self._counter += count
        return first

    def _event_counts(self) -> Counts:
        counts: Counts = {}
        for queue in list(self.queues.values()):
            for name, count in queue.event_counts().items():
                counts[name, queue.name] = count
        return counts

    # Queues and groups

    def queue(self, name: str, policy: QueuePolicy | None = None) -> QueueState:
        """Return a queue, creating it if necessary. A given policy replaces the stored one."""
        return registry.ensure_queue(self, name, policy)

    def declare(self, name: str, changes: Mapping[str, object]) -> QueueState:
        """Return a queue, creating it if necessary, and update the given policy fields."""
        return queue_defaults.declare(self, name, changes)

    def existing_queue(self, name: str) -> QueueState:
        """Return an existing queue, or raise QueueNotFound."""
        return registry.get_queue(self, name)

    def group(self, queue: QueueState, name: str = "default", start: str = "auto") -> GroupState:
        """Return a consumer group, creating it if necessary.

        Args:
            queue: The group's queue.
            name: The group's name.
            start: Where a new group starts: "beginning", "end" or "auto". With "auto", it
                receives the messages that another consumer group has not settled, or all messages
                if no group has been consumed from.

        Raises:
            InvalidOption: `start` is invalid, or the name belongs to an offset group.
        """
        return registry.ensure_group(self, queue, name, start)

    def existing_group(self, queue: QueueState, name: str) -> GroupState:
        """Return an existing group, or raise GroupNotFound."""
        return registry.get_group(queue, name)

    def groups(self) -> Iterator[GroupState]:
        """Iterate over the groups of all queues."""
        for queue in list(self.queues.values()):  # another thread may declare a queue
            yield from list(queue.groups)

    def set_max_attempts(
        self, group: GroupState, limit: int | None, jobs: JobLimits | None = None
    ) -> None:
        """Declare this process's limits for a group. See `Admin.set_attempt_limits`."""
        self.attempt_limits.declare(group, None, limit, jobs or {})

    def pause(self, queue: QueueState, *, paused: bool = True) -> None:
        """Pause or resume deliveries from a queue. The state survives restarts."""
        registry.pause_queue(self, queue, paused=paused)

    # Putting

    def put(self, queue: QueueState, body: bytes, kind: int = 0) -> int:
        """Store a message without headers or options and return its seq.

        Raises:
            LimitExceeded: The body is too large.
            QueueFull: The queue is full and its policy refuses new messages.
        """
        if len(body) > self.limits.body_bytes:
            raise body_too_large(queue, len(body), self.limits)
        if queue.policy.max_length is not None:
            return put_bounded(self, queue, [Draft(body, kind)])[0].seq
        is_handler = HANDLER_OF.get() is not None
        op = PutPlain(queue.id, int(self._time() * 1000), kind, [crc32(body), body], 1, is_handler)
        if queue.has_waiters or not self.writer.put(op, queue.put_applied):
            self.writer.run(PlainPut(self, queue, op, len(body)))
        return op.first

    def put_many(self, queue: QueueState, bodies: Sequence[bytes], kind: int = 0) -> range:
        """Store messages in order, in one transaction, and return their seqs."""
        count = len(bodies)
        if not count:
            return range(0)
        check_batch(queue, list(map(len, bodies)), self.limits)
        if queue.policy.max_length is not None:
            receipts = put_bounded(self, queue, [Draft(body, kind) for body in bodies])
            return range(receipts[0].seq, receipts[0].seq + count)
        items: list[int | bytes] = [0] * (2 * count)
        items[::2] = map(crc32, bodies)
        items[1::2] = bodies
        op = PutPlain(queue.id, self.now_ms(), kind, items, count, HANDLER_OF.get() is not None)
        if queue.has_waiters or not self.writer.put(op, queue.put_applied):
            self.writer.run(PlainPut(self, queue, op, sum(map(len, bodies))))
        return range(op.first, op.first + count)

    def put_drafts(
        self, queue: QueueState, drafts: Sequence[Draft], timeout: float | None = None
    ) -> list[Receipt]:
        """Store messages with headers or options in order, in one transaction.

        Args:
            queue: The target queue.
            drafts: The messages.
            timeout: Seconds to wait for capacity in a full queue; None waits indefinitely.

        Returns:
            One receipt per draft. A draft whose dedup key is already known is not stored, and
            its receipt identifies the earlier message.

        Raises:
            LimitExceeded: The batch or one of its bodies is too large.
            QueueFull: The queue is full and does not block, or the timeout expired.
        """
        check_drafts(queue, drafts, self.limits)
        if queue.policy.max_length is not None:
            return put_bounded(self, queue, drafts, timeout)
        now = int(self._time() * 1000)
        task = RowsPut(self, queue, [row_from_draft(draft, now) for draft in drafts], now)
        must_prepare = queue.has_waiters or task.has_unique_keys
        if must_prepare or not self.writer.put(task.op, lambda _: task.apply()):
            self.writer.run(task)
        return task.receipts()

    def aput(self, queue: QueueState, body: bytes, kind: int = 0) -> Awaitable[int]:
        """Async variant of `put`. Puts from one event loop iteration share a commit."""
        put = self._aput
        if put is None:
            from embedq.broker import aio  # noqa: PLC0415  # loads asyncio

            put = self._aput = aio.PutBatcher(self).put
        return put(queue, body, kind)

    async def aput_drafts(
        self, queue: QueueState, drafts: Sequence[Draft], timeout: float | None = None
    ) -> list[Receipt]:
        """Async variant of `put_drafts`."""
        from embedq.broker import aio  # noqa: PLC0415  # loads asyncio

        return await aio.aput_drafts(self, queue, drafts, timeout)

    def put_batches(
        self, batches: Sequence[tuple[QueueState, Sequence[Draft]]], timeout: float | None = None
    ) -> list[Receipt]:
        """Like `put_drafts`, for several queues in one transaction. If one is full, all wait."""
        return run_put(MultiQueueRequest.from_batches(self, batches, timeout))

    async def aput_batches(
        self, batches: Sequence[tuple[QueueState, Sequence[Draft]]], timeout: float | None = None
    ) -> list[Receipt]:
        """Async variant of `put_batches`."""
        from embedq.broker import aio  # noqa: PLC0415  # loads asyncio

        return await aio.aput_batches(self, batches, timeout)

    # Claiming

    def claim(
        self,
        group: GroupState,
        most: int = 1,
        lease_s: float | None = None,
        session: int | None = None,
    ) -> list[Lease]:
        """Lease up to `most` ready messages without waiting.

        The attempts are durable when this returns. Expired and corrupt messages are dead-lettered
        instead of returned.
        """
        try:
            return run_claim(ClaimRequest(self, group, (), most, lease_s, session))
        except GroupNotFound:
            return []

    def wait_claim(
        self,
        group: GroupState,
        most: int = 1,
        timeout: float | None = None,
        lease_s: float | None = None,
        *,
        waiter: Waiter | None = None,
    ) -> list[Lease]:
        """Lease up to `most` messages, waiting up to `timeout` seconds for the first.

        A timeout of None waits indefinitely. Returns an empty list if the timeout expires or the
        waiter is cancelled.
        """
        if most == 1 and waiter is None and lease_s is None and (leases := claim_one(self, group)):
            return leases
        return self.settle_and_claim(
            group, (), most, lease_s=lease_s, timeout=timeout, waiter=waiter
        ).leases

    async def await_claim(
        self,
        group: GroupState,
        most: int = 1,
        timeout: float | None = None,
        lease_s: float | None = None,
    ) -> list[Lease]:
        """Async variant of `wait_claim`. Cancellation releases any claimed messages."""
        result = await self.asettle_and_claim(group, (), most, lease_s=lease_s, timeout=timeout)
        return result.leases

    def settle_and_claim(
        self,
        group: GroupState,
        pairs: SettlePairs = (),
        limit: int = 1,
        *,
        lease_s: float | None = None,
        timeout: float | None = 0.0,
        waiter: Waiter | None = None,
        session: int | None = None,
        auto_renew: LivenessCheck | bool = False,
        prefetch: ProgressSource | None = None,
        tails: Sequence[KeyTail] | None = None,
        limit_bytes: bool = False,
    ) -> ClaimResult:
        """Settle deliveries and claim the next messages in one commit.

        Args:
            group: The group to claim from.
            pairs: The (lease, disposition) pairs to settle, from any groups.
            limit: The maximum number of messages to claim.
            lease_s: The lease duration in seconds; defaults to the queue's.
            timeout: Seconds to wait for the first message; None waits indefinitely.
            waiter: Lets `cancel_wait` end the wait. If it is already cancelled, the call only
                settles. If it is cancelled during the call, messages may still be returned.
            session: The session that owns the new leases; defaults to the host's.
            auto_renew: A liveness check, which renews the new leases from their creation as the
                method `auto_renew` does. True only announces a call of that method, which saves a
                remote backend one request.
            prefetch: The progress record of a consumer that starts the messages later. The claim
                then never waits, and is empty if the queue does not allow prefetching now.
            tails: Claim only the successors of these leases. Requires a timeout of 0.
            limit_bytes: Claim fewer messages if they are large; see `claims.large_bodies`.

        Returns:
            The new leases, and the leases in `pairs` that were stale.

        Raises:
            GroupNotFound: The group was removed.
        """
        request = ClaimRequest(self, group, pairs, limit, lease_s, session)
        request.limit_bytes = limit_bytes
        request.prefetch = prefetch
        if tails:
            request.task_type = _successor_claim(tails)
        request.liveness_check = auto_renew if callable(auto_renew) else None
        if prefetch is None and (timeout is None or timeout > 0):
            waiter = waiter or Waiter()
            request.allow_wait(waiter, timeout)
        return ClaimResult(run_claim(request, waiter), request.stale)

    async def asettle_and_claim(
        self,
        group: GroupState,
        pairs: SettlePairs = (),
        limit: int = 1,
        *,
        lease_s: float | None = None,
        timeout: float | None = 0.0,
        waiter: LoopWaiter | None = None,
        session: int | None = None,
        auto_renew: LivenessCheck | bool = False,
        prefetch: ProgressSource | None = None,
        tails: Sequence[KeyTail] | None = None,
        limit_bytes: bool = False,
    ) -> ClaimResult:
        """Async variant of `settle_and_claim`. Cancellation releases any claimed messages."""
        from embedq.broker import aio  # noqa: PLC0415  # loads asyncio

        request = ClaimRequest(self, group, pairs, limit, lease_s, session)
        request.limit_bytes = limit_bytes
        request.prefetch = prefetch
        if tails:
            request.task_type = _successor_claim(tails)
        request.liveness_check = auto_renew if callable(auto_renew) else None
        if prefetch is None and (timeout is None or timeout > 0):
            waiter = waiter or aio.LoopWaiter()
            request.allow_wait(waiter, timeout)
        else:
            waiter = None
        return ClaimResult(await aio.arun_claim(request, waiter), request.stale)

    def cancel_wait(self, *waiters: Waiter) -> None:
        """Cancel waiters, so that their current and future claims return immediately."""
        with self.writer.entry, self.writer.lock:
            for waiter in waiters:
                waiter.cancelled = True
                if waiter.claim_options is not None:
                    waiter.claim_options.group.waiters.remove(waiter)
                    waiter.claim_options.group.notice_demand()
                waiter.signal()

    # Settling

    def settle(self, pairs: SettlePairs) -> list[Lease]:
        """Settle (lease, disposition) pairs from any groups in one commit.

        Returns:
            The stale leases, whose messages were left unchanged.
        """
        if type(pairs) is list and len(pairs) == 1 and pairs[0][1] is ACK:  # as in `Delivery.ack`
            lease = pairs[0][0]
            if lease.entry is None and lease.times is None:
                ack = AckOneTask(self, lease)
                self.writer.run(ack)
                return ack.stale
        task = Settlement(self, pairs)
        if task.tasks:
            self.writer.run(task)
        return task.stale

    async def asettle(self, pairs: SettlePairs) -> list[Lease]:
        """Async variant of `settle`."""
        task = Settlement(self, pairs)
        if task.tasks:
            await self.arun(task)
        return task.stale

    def ack(self, *leases: Lease) -> None:
        """Acknowledge deliveries. Raises StaleLease if any is stale, after settling the others."""
        if len({lease.group for lease in leases}) != 1:
            self._settle_all(leases, ACK)
            return
        task = AckTask(self, leases[0].group, leases)
        self.writer.run(task)
        if task.stale:
            raise _stale_error(task.stale)

    def release(self, leases: Sequence[Lease]) -> None:
        """Requeue messages at their original positions without counting an attempt."""
        self._settle_all(leases, RELEASED)

    def fail(
        self,
        lease: Lease,
        error: ErrorInfo | None = None,
        delay_s: float = 0.0,
        outcome: Outcome = Outcome.FAILED,
    ) -> None:
        """Retry a message after `delay_s` seconds, or dead-letter it if no attempts remain."""
        self._settle_all([lease], Nack(error, parse_duration(delay_s, "delay"), outcome))

    def reject(
        self, lease: Lease, detail: str = "", error: ErrorInfo | None = None, by: str = ""
    ) -> None:
        """Dead-letter a message regardless of its remaining attempts."""
        self._settle_all([lease], Rejected(detail=detail, error=error, by=by))

    def _settle_all(self, leases: Sequence[Lease], disposition: Disposition) -> None:
        stale = self.settle(zip(leases, repeat(disposition)))
        if stale:
            raise _stale_error(stale)

    def settle_by_id(self, group: GroupState, seq: int, ending: Disposition = ACK) -> None:
        """Settle a message for a group without presenting its lease.

        If the message is not leased, Ack and Rejected still settle it; Nack and Released have no
        effect.

        Raises:
            UnknownMessage: The message does not exist or the group has already settled it.
        """
        settle_by_seq(self, group, seq, ending)

    async def arun(self, task: Task) -> None:
        """Commit a writer task without blocking the event loop."""
        from embedq.broker import aio  # noqa: PLC0415  # loads asyncio

        await aio.commit(self.writer, task)

    async def acall(self, method: str, *args: Any) -> Any:  # noqa: ANN401
        """Call an idempotent `Admin` method without blocking the event loop."""
        import asyncio  # noqa: PLC0415  # lazy import

        variant = getattr(self.admin, f"_async_{method}", None)
        if variant is not None:
            return await variant(*args)
        return await asyncio.to_thread(getattr(self.admin, method), *args)

    # Leases

    def extend(self, lease: Lease, seconds: float) -> None:
        """Move a lease's deadline to `seconds` from now. Raises StaleLease if it is stale."""
        with self.writer.entry, self.writer.lock:
            self.writer.settle()
            if lease.is_held:
                lease.deadline = self.monotonic() + seconds
                self.deadlines.add(lease.deadline, [lease])
                return
        raise _stale_error([lease])

    def auto_renew(self, lease: Lease, alive: Callable[[], bool]) -> None:
        """Renew a lease at each deadline while `alive()` returns true.

        `alive` runs under the writer lock, so it must not block or call the engine.
        `Thread.is_alive` is a typical choice.
        """
        lease.liveness_check = alive

    def stop_auto_renew(self, lease: Lease) -> None:
        """Stop renewing a lease. It expires at its current deadline."""
        lease.liveness_check = None

    def refresh_leases(self) -> None:
        """Do nothing, because the host's leases are always up to date."""

    def expire_leases(self) -> int:
        """Fail the attempts whose leases have expired and return their number."""
        return expire_leases(self)

    # Inspection and removal

    def cancel(self, queue: QueueState, *seqs: int) -> list[int]:
        """Remove messages that are not leased from all groups; return the removed seqs."""
        return cancel_messages(self, queue, seqs)

    def peek(self, queue: QueueState, most: int = 10, after: int = 0) -> list[Stored]:
        """Return up to `most` messages with seqs above `after`, in order, without leasing them."""
        self.prefetched.settle_finished(queue)
        return queue.read(self.store, after, most)

    def seq_of(self, message_id: str) -> int:
        """Return the seq in a message id. Raises UnknownMessage for an id from another store."""
        return self.ids.decode(message_id)

    def backup(
        self,
        target: str | os.PathLike[str],
        *,
        overwrite: bool = False,
        progress: Callable[[int, int], object] | None = None,
    ) -> BackupReport:
        """Copy the live database, including every message confirmed before the call.

        Args:
            target: The path of the copy.
            overwrite: Whether to replace an existing file.
            progress: Called with the number of pages copied and the total.

        Raises:
            InvalidOption: The target exists and `overwrite` is false.
        """
        writer = self.writer
        return self.store.backup(
            writer.lock, target, settle=writer.settle, overwrite=overwrite, progress=progress
        )

    # Startup, failure and shutdown

    def set_stopping(self, *, stopping: bool) -> None:
        """Do nothing, because only a client waits for a host."""

    def record_crashes(self) -> None:
        """Enable the crash log, from which the next host learns why this process died.

        Consumers enable it when they start. It has no effect if faulthandler is already in use.
        """
        self.store.record_crashes()

    def announce(self, events: Events | None = None) -> None:
        """Emit `started`, and `unclean_start` if the previous host did not shut down cleanly."""
        epoch, events = self.store.epoch, events or self.events
        events.emit("started", path=self.path, epoch=epoch)
        # `store.clean` is also false after a host that closed normally before it could recount.
        if epoch - 1 in self.store.deaths:
            cause = host_crash_summary(self, epoch - 1)
            interrupted = self.maintenance.interruptions.recorded
            events.emit(
                "unclean_start", path=self.path, epoch=epoch, cause=cause, interrupted=interrupted
            )

    def interrupted(self) -> None:
        """Reload in-memory state from the store. Called by the writer after an interruption."""
        self.counts_exact = False
        self.interruptions += 1
        drop_deleted(self)
        for group in self.groups():
            rebuild_index(self, group)
        self._load_limits()
        self.deadlines.reset(lease for group in self.groups() for lease in group.leases.values())
        for queue in self.queues.values():
            queue.last = max(queue.last, self.store.last_seq)
        self.job_watchers.wake(self.job_watchers.seqs())

    def forked_in_child(self) -> None:
        """Disable the engine in a forked child, because the parent remains the only host."""
        self.writer.forked(
            ForkedBroker("this broker belongs to the parent process and cannot be used after fork")
        )
        self._closed = True  # the child has no threads to join and must not close the store

    def abort(self, component: str, error: BaseException) -> None:
        """Fail the broker because the internal thread `component` cannot continue.

        Stops the store with StoreFailed and emits `store_failed`, so that `Broker.run()` raises.
        Only the first error is kept. Does not take the writer lock.
        """
        self.maintenance.abort(component, error)

    def close(self, *, release: bool = True, keep: Collection[Lease] = ()) -> None:
        """Save the counts and close the store. Waiting calls raise StoreClosed. Idempotent.

        Args:
            release: Whether to release open leases, so that they do not count as attempts.
            keep: Leases to leave open because their holders will present them to the next host.

        Raises:
            StorageError: A final commit failed. The store is still closed and unlocked, but the
                next host sees an unclean shutdown.
        """
        first_call, self._closed = not self._closed, True
        try:
            if first_call:
                self._close_store(self._final_tasks(keep, release=release))
        finally:
            with self.writer.entry, self.writer.lock:
                for group in self.groups():
                    group.waiters.wake_all()
                for queue in self.queues.values():
                    queue.blocked_puts.wake_all()
                    queue.joiners.wake_all()
                for waiters in (self.job_waiters, self.limit_key_waiters):
                    waiters.wake(waiters.seqs())
            if first_call:
                self.events.emit("stopped", path=self.path)
                self.events.close()

    def _close_store(self, final_tasks: Iterator[Task]) -> None:
        self.maintenance.stop()
        clean = False
        try:
            if self.store.stopped is None:
                self.prefetched.settle_finished()  # the final tasks would release them
                self.history.save()
                self.maintenance.finish_cleanups()
                self.writer.close(final_tasks)
                clean = True
        finally:
            self.writer.close()
            self.store.close(clean=clean)

    def _final_tasks(self, keep: Collection[Lease], *, release: bool) -> Iterator[Task]:
        """Yield the tasks that the writer commits after it has stopped accepting others.

        A claim committed after the releases would count as a crashed attempt, and any commit after
        the counts would make the shutdown look unclean.
        """
        # The handler of a recovered lease may be running, so its attempt must stay counted.
        recovered = () if self.recovered_leases is None else self.recovered_leases.counters
        if release:
            for group in self.groups():
                held = [
                    lease
                    for lease in group.leases.values()
                    if lease not in keep and lease.counter not in recovered
                ]
                yield ReleaseTask(self, group, held)
        yield SaveCounts(self, exact=self.counts_exact, close_session=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _successor_claim(tails: Sequence[KeyTail]) -> Callable[..., ClaimTask]:
    from embedq.broker.claims.successors import LeaseSuccessorsTask  # noqa: PLC0415  # lazy import

    return partial(LeaseSuccessorsTask, tails)


def _stale_error(stale: Sequence[Lease]) -> StaleLease:
    if len(stale) == 1:
        return StaleLease(f"lease on message {stale[0].seq} has expired or was already settled")
    seqs = ", ".join(str(lease.seq) for lease in stale[:5])
    return StaleLease(
        f"{len(stale)} leases have expired or were already settled (including messages {seqs})"
    )
