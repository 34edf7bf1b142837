"""The implementation of `Queue.join`, `Broker.join` and burst mode."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from embedq.app.transactions import Transactions
from embedq.broker.backend import Backend
from embedq.broker.waiting.idle import Target
from embedq.broker.waiting.join import ajoin, join
from embedq.clock import SystemClock
from embedq.errors import UsageError
from embedq.node.backend import BackendHolder
from embedq.support.imports import imported_module
from embedq.workers.child.worker_context import CURRENT_WORKER

if TYPE_CHECKING:
    from embedq.app.folder_watch import FolderWatch

_log = logging.getLogger("embedq")

#: After this many seconds, a join without a timeout warns if nothing consumes its messages.
WARN_AFTER_S: Final = 5.0
_POLL_S: Final = 0.05
_monotonic = SystemClock.monotonic


class Join:
    """One wait for `targets` to become idle. None selects all groups of all queues."""

    def __init__(
        self,
        holder: BackendHolder,
        transactions: Transactions,
        folder_watches: Mapping[int, FolderWatch],
        targets: list[Target] | None,
    ) -> None:
        self._holder = holder
        self._transactions = transactions
        self._targets = targets
        self._has_checked = False
        runner = holder.runner
        self._began = _monotonic()
        self._pools = []
        self._watches = []
        if not runner:
            return
        self._pools = [
            pool
            for pool in runner.pools
            if targets is None or any(queue == pool.spec.queue for queue, _ in targets)
        ]
        # `Broker.join` names groups, and waits for all folders. `Queue.join` names its queue.
        self._watches = [
            watch
            for watch in list(folder_watches.values())
            if all(group or queue == watch.queue for queue, group in targets or ())
        ]

    def wait(self, timeout: float | None) -> None:
        """Block until the targets are idle, or raise TimeoutError."""
        self._check_caller(blocks=True)
        backend = self._holder.backend
        self._check_worker(backend)
        timeout = self._holder.runtime.prepare_wait(self._is_idle, timeout)
        while self._watches and self._has_files(timeout):
            time.sleep(_POLL_S)
        timeout = self._remaining(timeout)
        if (outboxes := self._transactions.outboxes) is None:
            self._wait_for_queues(backend, timeout)
            return
        check = _OutboxCheck(self._holder, self._targets, timeout)
        while True:
            check.begin()
            self._wait_for_queues(backend, check.remaining)
            pending = outboxes.call(outboxes.pending_queues, check.deadline)
            if (pause := check.end(pending or set())) is None:
                return
            time.sleep(pause)

    def _wait_for_queues(self, backend: Backend, timeout: float | None) -> None:
        self._check_exit(backend, timeout)
        while timeout is None:
            with suppress(TimeoutError):
                join(backend, self._targets, WARN_AFTER_S)
                return
            self._check_consumers(backend)
        join(backend, self._targets, timeout)

    async def await_idle(self, timeout: float | None) -> None:
        """Async version of `wait`."""
        import asyncio  # noqa: PLC0415

        from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

        self._check_caller(blocks=False)
        if self._holder.current is None:
            await to_thread_or_here(self._holder.open)
        backend = self._holder.backend
        self._check_worker(backend)
        timeout = await self._holder.runtime.aprepare_wait(self._is_idle, timeout)
        while bool(self._watches) and await to_thread_or_here(self._has_files, timeout):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        timeout = self._remaining(timeout)
        if (outboxes := self._transactions.outboxes) is None:
            await self._await_queues(backend, timeout)
            return
        check = _OutboxCheck(self._holder, self._targets, timeout)
        while True:
            await to_thread_or_here(check.begin)
            await self._await_queues(backend, check.remaining)
            pending = await outboxes.acall(outboxes.pending_queues, check.deadline)
            if (pause := await to_thread_or_here(check.end, pending or set())) is None:
                return
            await asyncio.sleep(pause)

    async def _await_queues(self, backend: Backend, timeout: float | None) -> None:
        from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

        self._check_exit(backend, timeout)
        while timeout is None:
            with suppress(TimeoutError):
                await ajoin(backend, self._targets, WARN_AFTER_S)
                return
            await to_thread_or_here(self._check_consumers, backend)
        await ajoin(backend, self._targets, timeout)

    def _check_consumers(self, backend: Backend) -> None:
        """Warn once about missing consumers. Raise QueueError if a process pool cannot start."""
        from embedq.app.running.burst import find_failure  # noqa: PLC0415  # lazy import

        self._check_exit(backend, None)
        if not self._has_checked:
            self._has_checked = True
            self._warn_if_unconsumed(backend)
        if (runner := self._holder.runner) is not None:
            is_disabled = any(x.is_disabled and x in self._pools for x in runner.process_pools)
            if is_disabled and (error := find_failure(runner, backend)):
                raise error

    def _check_exit(self, backend: Backend, timeout: float | None) -> None:
        """Raise UsageError if the join would wait for consumers that the exit has stopped."""
        if timeout == 0 or (exit_waits := _exit_waits(backend)) is None:
            return
        for targets in [None] if self._targets is None else [[x] for x in self._targets]:
            if (backlog := backend.admin.wait_idle(targets, 0, True).busy) is not None:
                exit_waits.check_backlog(backend, backlog)

    def _remaining(self, timeout: float | None) -> float | None:
        elapsed = _monotonic() - self._began if self._watches else 0
        return timeout and max(0.0, timeout - elapsed)

    def _has_files(self, timeout: float | None) -> bool:
        """Return whether a watch has yet to put files that existed when the join began."""
        for watch in self._watches:
            # Without time for another scan, a completed one suffices.
            since = -math.inf if timeout == 0 else self._began
            if watch.complete_until > since or watch.thread.stopped:
                continue
            before, is_idle, after = watch.queue_stats(), self._is_idle(), watch.queue_stats()
            if (
                is_idle
                and before.put == after.put
                and after.length >= (after.max_length or math.inf)
            ):
                continue  # The queue is full of messages that this join does not wait for.
            watch.is_awaited = True
            watch.thread.wake()
            if self._remaining(timeout) == 0:
                raise TimeoutError(
                    f"queue {watch.queue!r} still waits for the files of its watched folder after "
                    f"{timeout:g} s; increase the timeout, or decrease `settle`"
                )
            return True
        return False

    def _is_idle(self) -> bool:
        return self._holder.backend.admin.wait_idle(self._targets, 0, True).busy is None

    def _check_caller(self, *, blocks: bool) -> None:
        for pool in self._pools:
            if pool.is_current_handler():
                raise UsageError(
                    f"join() in handler {pool.spec.name!r} would wait for that handler to finish",
                    hint="call join() where the broker was started",
                )
            if blocks and pool.uses_current_loop():
                raise UsageError(
                    f"join() would deadlock: the handlers of {pool.spec.name!r} run on this loop",
                    hint="use `await queue.ajoin()` or `await broker.ajoin()`",
                )

    def _check_worker(self, backend: Backend) -> None:
        queue = CURRENT_WORKER.queue
        if backend is CURRENT_WORKER.backend and any(
            name == queue for name, _ in self._targets or ()
        ):
            raise UsageError(
                f"join() in a worker process of queue {queue!r} would wait for its own handler",
                hint="call join() where the broker was started",
            )

    def _warn_if_unconsumed(self, backend: Backend) -> None:
        local = {(pool.spec.queue, pool.spec.group) for pool in self._pools}
        for queue in backend.admin.stats().queues:
            if queue.paused or (
                self._targets is not None and (queue.name, None) not in self._targets
            ):
                continue
            names = [
                f"group {group.name!r} of queue {queue.name!r}"
                for group in queue.groups
                if group.waiting > group.delayed
                and not (group.leased or group.waiters or (queue.name, group.name) in local)
            ]
            if queue.length and not queue.groups and self._targets is not None:
                names.append(f"queue {queue.name!r}")
            for name in names:
                _log.warning(
                    "join() is waiting for %s, which has no running consumer in %s; start the "
                    "consumers with `with broker:` or `embedq run MODULE`, or remove an unused "
                    "group",
                    name,
                    backend.path,
                )


def _exit_waits(backend: Backend) -> Any:  # noqa: ANN401
    """Return the module `exit_waits` if the exit affects a database. Every start imports it."""
    module = imported_module("embedq.broker.waiting.exit_waits")
    return module if module is not None and module.applies_to(backend.path) else None


class _OutboxCheck:
    """Confirms that idle queues had no rows in an outbox at the same time.

    A row can move to its queue between the two checks, so the queues' put counts must not change.
    """

    def __init__(
        self, holder: BackendHolder, targets: list[Target] | None, timeout: float | None
    ) -> None:
        self._holder = holder
        self._queues = None if targets is None else {queue for queue, _ in targets}
        self._timeout = timeout
        self.deadline = math.inf if timeout is None else _monotonic() + timeout
        self._warn_at = _monotonic() + WARN_AFTER_S if timeout is None else math.inf
        self._before: object = None

    @property
    def remaining(self) -> float | None:
        return None if self._timeout is None else max(0.0, self.deadline - _monotonic())

    def _is_target(self, queue: str) -> bool:
        return self._queues is None or queue in self._queues

    def _snapshot(self) -> tuple[object, set[str]]:
        """Return the put counts and the paused queues."""
        stats = self._holder.backend.admin.stats()
        puts = {q.name: q.put for q in stats.queues if q.put and self._is_target(q.name)}
        return (stats.epoch, puts), {queue.name for queue in stats.queues if queue.paused}

    def begin(self) -> None:
        self._before = self._snapshot()[0]

    def end(self, pending: set[str]) -> float | None:
        """Return None if no work is left, or else the seconds until the next attempt."""
        after, paused = self._snapshot()
        waiting = min(filter(self._is_target, pending - paused), default=None)
        if waiting is None and after == self._before:
            return None
        problem = (
            "the queues still receive messages"
            if waiting is None
            else f"queue {waiting!r} still has rows in the outbox"
        )
        advice = "check that a process that declares the outbox has started its broker"
        if self.remaining == 0:
            raise TimeoutError(
                f"{problem} after {self._timeout:g} s; increase the timeout, or {advice}"
            )
        if waiting is not None and (exit_waits := _exit_waits(self._holder.backend)):
            exit_waits.check_outbox(self._holder.backend, waiting, "join()")
        if waiting is not None and _monotonic() >= self._warn_at:
            self._warn_at = math.inf
            _log.warning("join() is waiting, because %s; %s", problem, advice)
        return 0.0 if waiting is None else _POLL_S


@contextmanager
def stop_after(wait: Callable[[], object], stop: Callable[[], object]) -> Iterator[None]:
    """Call `wait` and then `stop` on a thread. An error of `wait` is raised on exit."""
    errors: list[Exception] = []

    def work() -> None:
        try:
            wait()
        except Exception as error:  # noqa: BLE001 - raised on the caller's thread
            errors.append(error)
        stop()

    # If a signal ends the block first, closing the broker ends the wait.
    threading.Thread(target=work, name="embedq-burst", daemon=True).start()
    yield
    if errors:
        raise errors[0]
