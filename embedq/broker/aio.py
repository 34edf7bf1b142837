"""Async drivers for puts, claims and settlements. Imported lazily because it loads asyncio.

Tasks are always committed by the writer thread, because an fsync would block the event loop.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import TypeVar
from weakref import WeakKeyDictionary, WeakValueDictionary, ref
from zlib import crc32

from embedq.broker.claims.claim import (
    ClaimRequest,
    abandon_claim,
    abandon_wait,
    check_messages,
    deliverable_leases,
    settle_undeliverable,
)
from embedq.broker.claims.leases import leases_by_group
from embedq.broker.claims.refill import refill_index
from embedq.broker.core import HANDLER_OF, Core
from embedq.broker.puts.encoding import body_too_large, check_batch, check_drafts
from embedq.broker.puts.multi_put import MultiQueueRequest
from embedq.broker.puts.put import BoundedPut, PlainPut, PutRequest, needs_recount, queue_full
from embedq.broker.recovery.idempotence import (
    ExclusiveIdempotentRowsPut,
    IdempotentRowsPut,
    RequestLog,
)
from embedq.broker.settlement.retries import CrashTask
from embedq.broker.state import Lease, QueueState, Waiter, Waiters
from embedq.broker.waiting import stalls
from embedq.broker.waiting.idle import IdleState, IdleWait, Target
from embedq.errors import EmbedqError, copy_error
from embedq.message import Draft, ErrorInfo, Receipt
from embedq.storage.ops import PutPlain, rows_put_result
from embedq.storage.rows import Row
from embedq.storage.writer import Task, Writer
from embedq.support.executors import to_thread_or_here
from embedq.support.locks import new_lock

T = TypeVar("T")
_PendingPut = tuple[bytes, "asyncio.Future[int]"]


class LoopBridge:
    """Resolves one event loop's futures from other threads, with one loop wakeup per batch."""

    __slots__ = ("__weakref__", "_lock", "_loop", "_pending", "_scheduled", "recounts")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        # A strong reference would keep the loop's entry in `_bridges` alive.
        self._loop = ref(loop)
        self._lock = new_lock()
        self._pending: deque[asyncio.Future[None]] = deque()
        self._scheduled = False
        #: The recounts that this loop's puts wait for. They refer to the loop, so they are weak.
        self.recounts: WeakValueDictionary[Core, _SharedRecount] = WeakValueDictionary()

    def resolve(self, future: asyncio.Future[None]) -> None:
        """Schedule a future to be resolved. Thread-safe; does nothing if the loop is closed."""
        self._pending.append(future)
        with self._lock:
            if self._scheduled:
                return
            loop = self._loop()
            try:
                if loop is not None:
                    loop.call_soon_threadsafe(self._complete)
            except RuntimeError:
                loop = None
            if loop is None:
                self._pending.clear()
                return
            self._scheduled = True  # set last, so the next call reschedules after an interrupt

    def _complete(self) -> None:
        with self._lock:
            self._scheduled = False
        while self._pending:
            future = self._pending.popleft()
            if not future.done():
                future.set_result(None)


_bridges: WeakKeyDictionary[asyncio.AbstractEventLoop, LoopBridge] = WeakKeyDictionary()


def current_bridge() -> tuple[asyncio.AbstractEventLoop, LoopBridge]:
    """Return the running loop and its bridge."""
    loop = asyncio.get_running_loop()
    bridge = _bridges.get(loop)
    if bridge is None:
        bridge = _bridges[loop] = LoopBridge(loop)
    return loop, bridge


async def commit(writer: Writer, task: Task) -> None:
    """Commit a task on the writer thread and raise its error, if any.

    If the caller is cancelled, the task is still committed but its outcome is not reported.
    """
    loop, bridge = current_bridge()
    future: asyncio.Future[None] = loop.create_future()
    writer.send(task, lambda: bridge.resolve(future))
    await future
    if task.error is not None:
        raise task.error


async def _in_executor(function: Callable[..., T], *arguments: object) -> T:
    return await asyncio.get_running_loop().run_in_executor(None, function, *arguments)


class LoopWaiter(Waiter):
    """A waiter for a coroutine."""

    __slots__ = ("_bridge", "_future", "_loop")

    def __init__(self) -> None:
        super().__init__()
        self._loop, self._bridge = current_bridge()
        self._future: asyncio.Future[None] = self._loop.create_future()

    @property
    def is_abandoned(self) -> bool:  # type: ignore[override]  # never assigned
        """Whether the event loop was closed."""
        return self._loop.is_closed()

    def signal(self) -> None:
        """Wake the coroutine."""
        self._bridge.resolve(self._future)

    async def await_signal(self, timeout: float | None) -> bool:
        """Wait until signalled; return False on timeout."""
        done, _ = await asyncio.wait([self._future], timeout=timeout)
        return bool(done)

    def rearm(self) -> None:
        """Prepare for another wait. Requires the writer lock if the waiter is enqueued."""
        self._future = self._loop.create_future()


async def _await_until(
    engine: Core, waiters: Waiters, waiter: LoopWaiter, deadline: float | None
) -> bool:
    """Async variant of `claim.wait_until`."""
    try:
        remaining = None if deadline is None else max(0.0, deadline - engine.monotonic())
        woken = await waiter.await_signal(remaining)
        if woken and not waiter.is_enqueued:
            waiter.rearm()
            return True
    except BaseException:
        abandon_wait(engine, waiters, waiter)
        raise
    with engine.writer.entry, engine.writer.lock:
        waiters.remove(waiter)
        waiter.rearm()
    return woken


async def arun_claim(request: ClaimRequest, waiter: LoopWaiter | None) -> list[Lease]:
    """Async variant of `claim.run_claim`."""
    engine = request.engine
    group = request.group
    while waiter is None or not waiter.cancelled:
        leases = await _acommit_claim(request)
        if leases or request.exhausted:
            return leases
        if request.claim.needs_refill is not None:
            await _in_executor(
                refill_index, engine, group, request.claim.needs_refill, request.claim.refill_limit
            )
        elif request.claim.enqueued and waiter is not None:
            woken = await _await_until(engine, group.waiters, waiter, request.deadline)
            if leases := request.after_wait(waiter, woken=woken):
                waiter.handoff = ()
                return leases
    if request.settlement is not None:
        await commit(engine.writer, request.settlement)
        request.committed()
    abandon_wait(engine, group.waiters, waiter)
    return []


async def _acommit_claim(request: ClaimRequest) -> list[Lease]:
    engine = request.engine
    task = request.next_task()
    claim = request.claim
    try:
        await commit(engine.writer, task)
        request.committed()
        if claim.leases and claim.messages is None:
            return await _in_executor(deliverable_leases, engine, claim)
        good, bad = check_messages(engine, claim)
        if bad:
            await _in_executor(settle_undeliverable, engine, bad)
        return good
    except BaseException:
        abandon_claim(engine, request.group, claim)
        if request.waiter is not None:
            abandon_wait(engine, request.group.waiters, request.waiter)
        raise


async def await_idle(
    engine: Core, targets: Sequence[Target] | None, timeout: float, *, retries: bool
) -> IdleState:
    """Async variant of `IdleWait.run`."""
    waiter = LoopWaiter()
    wait = IdleWait(engine, targets, timeout, waiter, retries=retries)
    try:
        while (state := await _in_executor(wait.check)).busy is not None and wait.remaining:
            await waiter.await_signal(wait.remaining)
            waiter.rearm()  # a lost signal is harmless, because a check follows
        return state
    finally:
        wait.close()


async def settle_crashed(engine: Core, leases: Sequence[Lease], cause: ErrorInfo) -> None:
    """Record a crash for deliveries whose worker died. Each group is one transaction."""
    for group, group_leases in leases_by_group(leases).items():
        await commit(engine.writer, CrashTask(engine, group, group_leases, cause))


class _SharedRecount:
    """One recount for all the puts of an event loop, which continue in the order of their calls.

    Separate recounts would end in any order. Cancelling a put does not affect the others.
    """

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._loop, self._bridge = current_bridge()
        self._waiting: list[asyncio.Future[None]] = []
        self._error: BaseException | None = None
        self._loop.run_in_executor(None, self._recount).add_done_callback(self._release)
        self._bridge.recounts[engine] = self

    async def wait(self) -> None:
        """Wait for the recount and for the earlier puts to continue. Raise the recount's error."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._waiting.append(future)
        await future
        if self._error is not None:
            raise copy_error(self._error)

    def _recount(self) -> None:
        try:
            self._engine.maintenance.recount()
        except Exception as error:  # noqa: BLE001  # raised in each put that still waits
            self._error = error

    def _release(self, _recount: object = None) -> None:
        """Wake the puts. New ones keep waiting until those have run, so that none overtakes."""
        if not self._waiting:
            del self._bridge.recounts[self._engine]
            return
        for future in self._waiting:
            if not future.done():
                future.set_result(None)
        self._waiting.clear()
        self._loop.call_soon(self._release)


async def _recount_if_needed(engine: Core, queue: QueueState) -> None:
    """Make the counts exact before a put to a bounded queue."""
    if queue.policy.max_length is None:
        return
    if (recount := current_bridge()[1].recounts.get(engine)) is not None:
        await recount.wait()
    elif needs_recount(engine, queue):
        await _SharedRecount(engine).wait()


async def _arun_put(
    request: PutRequest, waiter: LoopWaiter, wrap: Callable[[BoundedPut], Task] | None = None
) -> BoundedPut:
    """Async variant of `put.put_bounded`. Returns the task that stored the messages."""
    engine = request.engine
    await _recount_if_needed(engine, request.queue)
    warned = wrap is not None  # a client logs its own warning
    while True:
        task = request.next_task(waiter)
        try:
            await commit(engine.writer, task if wrap is None else wrap(task))
            if request.is_stored(task):
                return task
            while task.enqueued and not warned and request.remaining > stalls.WARN_AFTER_S:
                if await waiter.await_signal(stalls.WARN_AFTER_S):
                    break
                warned = await to_thread_or_here(stalls.check_put, engine, [request.queue])
        except BaseException:
            request.abandon(task)
            raise
        if task.enqueued:
            request.may_wait = await _await_until(
                engine, request.queue.blocked_puts, waiter, request.deadline
            )
        if waiter.cancelled:
            request.abandon(task)
            raise queue_full(request.queue)


async def aput_drafts(
    engine: Core, queue: QueueState, drafts: Sequence[Draft], timeout: float | None = None
) -> list[Receipt]:
    """Store messages with headers or options. See `Engine.put_drafts`."""
    check_drafts(queue, drafts, engine.limits)
    task = await _arun_put(PutRequest.from_drafts(engine, queue, drafts, timeout), LoopWaiter())
    return task.receipts()


async def aput_batches(
    engine: Core, batches: Sequence[tuple[QueueState, Sequence[Draft]]], timeout: float | None
) -> list[Receipt]:
    """Store messages in several queues. See `Engine.put_batches`."""
    task = await _arun_put(MultiQueueRequest.from_batches(engine, batches, timeout), LoopWaiter())
    return task.receipts()


async def aput_idempotent(
    engine: Core,
    queue: QueueState,
    rows: Sequence[Row],
    *,
    numbers: RequestLog,
    n: int,
    timeout: float | None,
    waiter: LoopWaiter | None = None,
) -> tuple[list[int], list[int]]:
    """Store messages and record the result as request `n` of a session, in one commit.

    The call waits up to `timeout` seconds for capacity if it has a `waiter`. Cancelling the waiter
    ends the wait with QueueFull. If the call raises an EmbedqError, nothing was stored.

    Returns:
        The seqs, and the indexes of the rows that were duplicates.
    """
    check_batch(queue, [len(row.body) for row in rows], engine.limits)
    request = PutRequest(engine, queue, rows, 0 if waiter is None else timeout)
    return await arun_idempotent(request, numbers, n, waiter)


async def arun_idempotent(
    request: PutRequest, numbers: RequestLog, n: int, waiter: LoopWaiter | None
) -> tuple[list[int], list[int]]:
    """Like `aput_idempotent`, for a request that may have several queues."""

    def wrap(put: BoundedPut) -> Task:
        task_type = ExclusiveIdempotentRowsPut if put.exclusive else IdempotentRowsPut
        return task_type(put, numbers, n)

    task = await _arun_put(request, waiter or LoopWaiter(), wrap)
    return rows_put_result(task.op)


class PutBatcher:
    """Combines the plain puts of one event loop iteration into a single task.

    This is several times faster than one task per put.
    """

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._buffers: WeakKeyDictionary[asyncio.AbstractEventLoop, _LoopPutBuffer] = (
            WeakKeyDictionary()
        )

    async def put(self, queue: QueueState, body: bytes, kind: int) -> int:
        """Store a plain message and return its seq once it is durable."""
        engine = self._engine
        if len(body) > engine.limits.body_bytes:
            raise body_too_large(queue, len(body), engine.limits)
        if queue.policy.max_length is not None:
            return (await aput_drafts(engine, queue, [Draft(body, kind)]))[0].seq
        buffer = self._buffers.get(asyncio.get_running_loop())
        if buffer is None:
            buffer = _LoopPutBuffer(engine)
            self._buffers[asyncio.get_running_loop()] = buffer
        return await buffer.add(queue, body, kind)


class _LoopPutBuffer:
    """The pending puts of one event loop. Used only on its thread and does not keep it alive."""

    __slots__ = ("_bridge", "_engine", "_max_bytes", "_max_messages", "_waiting")

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        _, self._bridge = current_bridge()
        self._max_messages = engine.limits.batch_messages
        self._max_bytes = engine.limits.group_max_bytes
        self._waiting: dict[tuple[QueueState, int, bool], list[_PendingPut]] = {}

    def add(self, queue: QueueState, body: bytes, kind: int) -> asyncio.Future[int]:
        """Buffer a message and return a future for its seq."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[int] = loop.create_future()
        waiting = self._waiting
        if not waiting:
            loop.call_soon(self._flush)
        key = queue, kind, HANDLER_OF.get() is not None
        puts = waiting.get(key)
        if puts is None:
            waiting[key] = [(body, future)]
        else:
            puts.append((body, future))
        return future

    def _flush(self) -> None:
        """Submit the buffered puts in batches that respect the limits."""
        waiting, self._waiting = self._waiting, {}
        for key, puts in waiting.items():
            batch: list[_PendingPut] = []
            size = 0
            for put in puts:
                batch.append(put)
                size += len(put[0])
                if len(batch) >= self._max_messages or size >= self._max_bytes:
                    self._send_batch(key, batch, size)
                    batch, size = [], 0
            if batch:
                self._send_batch(key, batch, size)

    def _send_batch(
        self, key: tuple[QueueState, int, bool], puts: list[_PendingPut], size: int
    ) -> None:
        queue, kind, uses_reserve = key
        items: list[int | bytes] = []
        for body, _ in puts:
            items.append(crc32(body))
            items.append(body)
        op = PutPlain(queue.id, self._engine.now_ms(), kind, items, len(puts), uses_reserve)
        task = PlainPut(self._engine, queue, op, size)
        committed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        committed.add_done_callback(lambda _: _resolve_puts(puts, op, task.error))
        try:
            self._engine.writer.send(task, lambda: self._bridge.resolve(committed))
        except EmbedqError as error:
            _resolve_puts(puts, op, error)


def _resolve_puts(puts: list[_PendingPut], op: PutPlain, error: BaseException | None) -> None:
    for seq, (_, future) in enumerate(puts, op.first):
        if future.done():
            continue  # the caller was cancelled, which does not cancel the put
        if error is None:
            future.set_result(seq)
        else:
            future.set_exception(copy_error(error))
