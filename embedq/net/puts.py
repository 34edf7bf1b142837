"""Batches the puts of all connections, and keeps them in order when a queue is full."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol

from embedq.broker.backend import Backend, QueueHandle, waits_for_host
from embedq.envelope.headers import counted_header_bytes
from embedq.errors import EmbedqError, QueueFull
from embedq.message import Draft, Receipt
from embedq.net.errors import as_error, log_callback_error
from embedq.net.pacing import Pacer, ReadyGroups
from embedq.net.queues import QueueResolver

PutCallback = Callable[[Receipt | EmbedqError], object]
#: The initial and maximum delay before a failed put is retried.
RETRY_DELAYS_S: Final = (0.02, 0.5)


class Producer(Protocol):
    """The part of `Access` that puts use."""

    is_closed: bool
    retries_puts: bool

    def should_retry(self, error: EmbedqError) -> bool:
        """Return whether to retry a put that has failed."""

    def put_done(self, then: PutCallback | None, result: Receipt | EmbedqError, size: int) -> None:
        """Complete a put."""


_Put = tuple[Draft, PutCallback, Producer]


class PutBatcher:
    """Commits the puts of one loop iteration together. Use it only on the listener thread.

    A put never overtakes an earlier request to consume from its queue. Until the request's group
    has been looked up, pacing ignores the consumer, and a new group would start after the put.
    """

    def __init__(
        self,
        backend: Backend,
        loop: asyncio.AbstractEventLoop,
        names: QueueResolver,
        ready_groups: ReadyGroups,
    ) -> None:
        self._backend = backend
        self._loop = loop
        self._names = names
        self._max_messages = backend.limits.batch_messages
        self._max_bytes = min(backend.limits.group_max_bytes, backend.limits.batch_bytes)
        self._buffered: dict[QueueHandle, list[_Put]] = {}
        self._tasks: set[asyncio.Future[Any]] = set()
        self._backlogs: dict[Producer, dict[QueueHandle, _Backlog]] = {}
        self._refreshing: set[QueueHandle] = set()
        self._ready_groups = ready_groups
        self._pacers: dict[str, Pacer] = defaultdict(lambda: Pacer(backend, ready_groups))
        self._paced: dict[QueueHandle, list[_Put]] = {}

    def add(
        self, queue: QueueHandle, draft: Draft, callback: PutCallback, owner: Producer
    ) -> None:
        """Queue a put. `callback` gets the receipt once the message is durable, or the error.

        A put of a closed `owner` does not wait for capacity, unless the owner retries its puts.
        """
        if not self._buffered:
            self._loop.call_soon(self._flush)
        puts = self._buffered.get(queue)
        if puts is None:
            self._buffered[queue] = [(draft, callback, owner)]
        else:
            puts.append((draft, callback, owner))

    def expect(self) -> asyncio.Future[None]:
        """Return a future that delays shutdown while the queue of a put is looked up.

        The caller completes it after adding or rejecting the put.
        """
        placeholder: asyncio.Future[None] = self._loop.create_future()
        self._tasks.add(placeholder)
        placeholder.add_done_callback(self._tasks.discard)
        return placeholder

    def is_blocked(self, owner: Producer) -> bool:
        """Return whether a put of a producer waits for capacity or for its retry."""
        return any(each.is_blocked for each in self._backlogs.get(owner, {}).values())

    def waiting_for_room(self, owner: Producer) -> int:
        """Return the number of a producer's puts whose queue was full at the last attempt."""
        backlogs = self._backlogs.get(owner, {}).values()
        return sum(len(each.puts) for each in backlogs if each.is_full)

    def cancel_blocked(self, owner: Producer) -> None:
        """Fail a closed producer's puts that wait for capacity, so that they cannot pile up.

        Puts that are already being committed complete normally.
        """
        for queue, backlog in list(self._backlogs.get(owner, {}).items()):
            if backlog.is_blocked:
                backlog.task.cancel()
                self._remove_backlog(queue, backlog)
                reason = f"queue {queue.name!r} was still full when the client disconnected"
                self._report(backlog.puts, QueueFull(reason))

    @property
    def tasks(self) -> Sequence[asyncio.Future[Any]]:
        """The operations in flight."""
        return list(self._tasks)

    def _flush(self) -> None:
        buffered, self._buffered = self._buffered, {}
        for queue, puts in buffered.items():
            if queue in self._paced:
                self._paced[queue] += puts
            elif self._names.group_lookups(queue.name) or (
                _drops(queue) and self._ready_groups(queue.name)
            ):
                self._paced[queue] = puts
                self._start(self._store_paced(queue))
            else:
                self._submit(queue, puts)

    def _submit(self, queue: QueueHandle, puts: Sequence[_Put]) -> None:
        policy, limit = queue.policy, self._max_messages
        if policy.max_length is not None:
            if policy.when_full == "block":
                for put in puts:
                    self._add_to_backlog(queue, put)
                return
            # With "reject", commit singly so that only the excess puts fail.
            limit = min(limit, policy.max_length) if policy.when_full == "drop_oldest" else 1
        if self._backlogs or _rejects(queue):
            puts = self._divert_to_backlogs(queue, puts)
        while puts:
            try:
                batch = _next_batch(puts, limit, self._max_bytes)
                self._start(self._store(queue, batch))
            except Exception as error:  # noqa: BLE001  # no put may stay unanswered
                self._report(puts, as_error(error))
                break
            puts = puts[len(batch) :]

    async def _store_paced(self, queue: QueueHandle) -> None:
        """Store the puts of all producers in order, as soon as the consumers are ready."""
        puts = self._paced[queue]
        try:
            while puts:
                count = len(puts)  # puts that arrive during the wait may follow another lookup
                if lookups := self._names.group_lookups(queue.name):
                    await asyncio.wait(lookups)
                if not _drops(queue):
                    self._submit(queue, puts[:count])
                    del puts[:count]
                    continue
                limit = min(count, self._max_messages, queue.policy.max_length or 1)
                admitted = await self._pacers[queue.name].admit(queue, limit)
                batch = _next_batch(puts, admitted, self._max_bytes)
                del puts[: len(batch)]
                if batch := self._divert_to_backlogs(queue, batch):
                    await self._store(queue, batch)
        except Exception as error:  # noqa: BLE001  # no put may stay unanswered
            self._report(self._paced.pop(queue), as_error(error))
        else:
            del self._paced[queue]

    def _start(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _store(self, queue: QueueHandle, puts: Sequence[_Put]) -> None:
        """Commit without blocking. Puts that must wait or be retried move to the backlogs."""
        single_bounded = len(puts) == 1 and queue.policy.max_length is not None
        result = await self._commit(queue, puts, 0)
        if not isinstance(result, EmbedqError):
            self._report(puts, result)
            return
        is_full = isinstance(result, QueueFull)
        for put in puts:
            if (is_full and not single_bounded) or put[2].should_retry(result):
                self._add_to_backlog(queue, put)
            else:
                self._report([put], result)
        if is_full:
            await self._refresh_policy(queue)

    async def _refresh_policy(self, queue: QueueHandle) -> None:
        """In a client process, reload the queue's policy, which the host may have changed."""
        if self._backend.listener_session or queue in self._refreshing:
            return
        self._refreshing.add(queue)
        try:
            # The puts run into the same error and report it.
            with suppress(EmbedqError):
                await self._loop.run_in_executor(None, self._backend.existing_queue, queue.name)
        finally:
            self._refreshing.discard(queue)

    async def _commit(
        self, queue: QueueHandle, puts: Sequence[_Put], timeout: float | None
    ) -> Sequence[Receipt] | EmbedqError:
        token = waits_for_host.set(any(owner.retries_puts for _, _, owner in puts))
        try:
            drafts = [draft for draft, _, _ in puts]
            return await self._backend.aput_drafts(queue, drafts, timeout)
        except Exception as error:  # noqa: BLE001  # passed to the callbacks
            return as_error(error)
        finally:
            waits_for_host.reset(token)

    def _divert_to_backlogs(self, queue: QueueHandle, puts: Sequence[_Put]) -> Sequence[_Put]:
        """Move the puts that could overtake an earlier one to backlogs, and return the others."""
        rest: list[_Put] = []
        for put in puts:
            if queue in self._backlogs.get(put[2], ()) or (
                put[2].retries_puts and _rejects(queue)
            ):
                self._add_to_backlog(queue, put)
            else:
                rest.append(put)
        return rest

    def _add_to_backlog(self, queue: QueueHandle, put: _Put) -> None:
        """Queue a put behind its producer's earlier puts to the same queue."""
        backlogs = self._backlogs.setdefault(put[2], {})
        backlog = backlogs.get(queue)
        if backlog is not None:
            backlog.puts.append(put)
            return
        backlog = backlogs[queue] = _Backlog(put)
        backlog.task = self._start(self._run_backlog(queue, backlog))

    async def _run_backlog(self, queue: QueueHandle, backlog: _Backlog) -> None:
        try:
            await self._store_backlog(queue, backlog)
        except Exception as error:  # noqa: BLE001  # no put may stay unanswered
            self._remove_backlog(queue, backlog)
            self._report(backlog.puts, as_error(error))

    async def _store_backlog(self, queue: QueueHandle, backlog: _Backlog) -> None:
        """Store a backlog in order, in batches while there is capacity.

        A put blocks only after a non-blocking attempt has failed. That way `cancel_blocked` can
        tell a waiting put from an ordinary commit, which must not be cancelled.
        """
        puts, owner, step = backlog.puts, backlog.owner, self._max_messages
        delay = RETRY_DELAYS_S[0]
        while puts:
            policy = queue.policy
            limit = min(step, policy.max_length or step)
            batch = _next_batch(puts, limit, self._max_bytes)
            result = await self._commit(queue, batch, None if backlog.is_blocked else 0)
            is_full = backlog.is_full = isinstance(result, QueueFull)
            if is_full and queue.policy != policy:
                continue
            if is_full and not backlog.is_blocked and (len(batch) > 1 or _blocks(queue)):
                step, backlog.is_blocked = 1, owner.retries_puts or not owner.is_closed
                if backlog.is_blocked or len(batch) > 1:
                    continue
                batch = list(puts)  # the producer has disconnected: fail all of them
            elif isinstance(result, EmbedqError) and owner.should_retry(result):
                backlog.is_blocked = True
                await asyncio.sleep(delay)
                backlog.is_blocked, delay = False, min(2 * delay, RETRY_DELAYS_S[1])
                continue
            step = 1 if is_full else min(2 * step, self._max_messages)
            backlog.is_blocked, delay = False, RETRY_DELAYS_S[0]
            del puts[: len(batch)]
            self._report(batch, result)
        self._remove_backlog(queue, backlog)

    def _remove_backlog(self, queue: QueueHandle, backlog: _Backlog) -> None:
        backlogs = self._backlogs[backlog.owner]
        del backlogs[queue]
        if not backlogs:
            del self._backlogs[backlog.owner]

    def _report(self, puts: Sequence[_Put], result: Sequence[Receipt] | EmbedqError) -> None:
        """Run the callbacks of puts. An exception in one does not affect the others."""
        results: Sequence[Receipt | EmbedqError]
        results = [result] * len(puts) if isinstance(result, EmbedqError) else result
        for (_, callback, _), each in zip(puts, results, strict=True):
            try:
                callback(each)
            except BaseException:  # noqa: BLE001
                log_callback_error()


class _Backlog:
    """One producer's pending puts to a queue, oldest first.

    `is_blocked` is true while the first put waits for capacity or for its retry, and
    `is_full` if the last attempt found the queue full.
    """

    __slots__ = ("is_blocked", "is_full", "owner", "puts", "task")

    task: asyncio.Task[None]

    def __init__(self, put: _Put) -> None:
        self.puts = [put]
        self.owner = put[2]
        self.is_blocked = self.is_full = False


def _blocks(queue: QueueHandle) -> bool:
    return queue.policy.when_full == "block"


def _rejects(queue: QueueHandle) -> bool:
    return queue.policy.max_length is not None and queue.policy.when_full == "reject"


def _drops(queue: QueueHandle) -> bool:
    return queue.policy.max_length is not None and queue.policy.when_full == "drop_oldest"


def _next_batch(puts: Sequence[_Put], limit: int, max_bytes: int) -> Sequence[_Put]:
    """Return the leading puts that fit in one commit, at least one."""
    size = 0
    for count, put in enumerate(puts[:limit]):
        size += len(put[0].body) + counted_header_bytes(put[0].headers)
        if count and size > max_bytes:
            return puts[:count]
    return puts[:limit]


class PendingPut:
    """The completion callback of one put.

    A slotted object is used because thousands of closures would slow down garbage collection.
    """

    __slots__ = ("_owner", "_size", "_then")

    def __init__(self, owner: Producer, then: PutCallback | None, size: int) -> None:
        self._owner = owner
        self._then = then
        self._size = size

    def __call__(self, result: Receipt | EmbedqError) -> None:
        """Report the result to the producer."""
        self._owner.put_done(self._then, result, self._size)
