"""Run an `async def` consumer as tasks on an event loop.

A dispatcher task settles finished messages together with the next claim. Private methods of
`TaskPool` run on the loop's thread; public ones may be called from any thread.
"""

from __future__ import annotations

import asyncio
import contextvars
import os
import threading
import traceback
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from time import perf_counter
from typing import Any, Final

from embedq.broker.core import HANDLER_OF
from embedq.broker.dispositions import RELEASED, UNSTARTED, Ack
from embedq.broker.state import Lease
from embedq.support.executors import add_fallback_executor
from embedq.support.frames import innermost_frames, walk
from embedq.telemetry.propagation import context_without
from embedq.workers.calling.invocation import CancelReason, Invocation, Settlements
from embedq.workers.calling.runner import Runner, count_released
from embedq.workers.calling.timed_out_calls import TimedOutCall, may_keep_keys
from embedq.workers.calling.timeout_monitor import Notifier
from embedq.workers.claiming.claims import Backoff
from embedq.workers.claiming.prefetch import PrefetchBuffer, Prefetcher, split_releases
from embedq.workers.pools.thread_pool import CANCEL_GRACE_S, LocalPool, Slot, running_loop
from embedq.workers.supervision import run_with_restart

#: Seconds without a response after which the loop is reported as blocked.
BLOCKED_S: Final = 5.0
#: The number of handlers of one pool that can wait without a slot.
WAITING_MAX: Final = 100
_RECOVERY_S: Final = 0.25
_FLUSH_POLL_S: Final = 0.002
_STACK_FRAMES: Final = 12
#: If the loop still runs this long after the dispatcher was cancelled, it is not shutting down.
_TEARDOWN_S: Final = 1.0


class TaskPool(LocalPool):
    """The tasks of one `async def` consumer."""

    def __init__(
        self,
        runner: Runner,
        notifier: Notifier,
        prefetcher: Prefetcher,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        super().__init__(runner, notifier)
        self.closed = False
        self.ended = False
        self.cancel_grace_s = 0.0
        self._loop = loop
        self._tasks: dict[Invocation, asyncio.Task[None]] = {}
        #: The handlers without a slot. Those that need one again have a future.
        self._waiting: dict[Invocation, asyncio.Future[None] | None] = {}
        self._buffer = PrefetchBuffer(
            runner, prefetcher, self.spec.pool_options.concurrency, self._on_permits
        )
        #: The context that handler tasks copy. One task starts the next, but must not affect it.
        self._context = contextvars.Context()
        self._committing: Settlements = []
        self._claiming: asyncio.Task[None] | None = None
        self._dispatcher: asyncio.Task[None] | None = None
        self._wakeup: asyncio.Event | None = None
        self._probe = _LoopProbe(loop)

    def start(self) -> None:
        """Start the dispatcher."""
        self._call_on_loop(self._start_dispatcher)

    def _start_dispatcher(self) -> None:
        self._probe.thread = threading.current_thread()
        self._wakeup = asyncio.Event()
        self._context = context_without(self.runner.hooks.variables)
        self._context.run(HANDLER_OF.set, (self.spec.queue, self.spec.group))
        self._dispatcher = self._loop.create_task(
            self._dispatch(), name=f"embedq-{self.spec.name}"
        )

    @property
    def busy(self) -> bool:
        """Whether any handler is running, or keeps its keys after its timeout."""
        return bool(self._tasks or self._timed_out)

    @property
    def running(self) -> int:
        """The number of messages being handled."""
        return 0 if self.ended else len(self._tasks)

    def running_calls(self) -> list[tuple[int, int]]:
        """Return the first seq and the pid of each running handler call."""
        return [(each.leases[0].seq, os.getpid()) for each in list(self._tasks)]

    def _add_stuck(self, invocation: Invocation) -> None:
        seconds = 0.0 if invocation.began is None else perf_counter() - invocation.began
        self._stuck[invocation] = self.runner.stuck_call(invocation, seconds)

    def is_current_handler(self) -> bool:
        """Whether the caller is one of this pool's handlers."""
        return self.uses_current_loop() and asyncio.current_task() in self._tasks.values()

    def uses_current_loop(self) -> bool:
        """Whether this pool runs on the calling thread's event loop."""
        return running_loop() is self._loop and not self.ended

    async def _dispatch(self) -> None:
        assert self._wakeup is not None  # noqa: S101 - set by _start_dispatcher
        try:
            while not (self.closed and self._is_idle()):
                try:
                    self._wakeup.clear()
                    if not await self._step():
                        await self._wakeup.wait()
                except Exception as error:  # noqa: BLE001 - the consumer must keep running
                    await self._recover(error)
        except asyncio.CancelledError:
            self._loop.call_later(_TEARDOWN_S, self._report_cancelled)
            raise
        finally:
            if self._claiming is not None:
                self._claiming.cancel()
            # After an external cancellation, `release_remaining` settles what is left.
            self.ended = self._is_idle()
            self.notifier.notify()

    def _is_idle(self) -> bool:
        buffer = self._buffer
        return not (self.busy or buffer.waiting or buffer.finished or buffer.is_flushing)

    async def _step(self) -> bool:
        """Start, settle or claim messages. Return False if there is nothing to do."""
        if self._halted and not self.closed:
            self._close()
        buffer = self._buffer
        self._launch_prefetched()
        if buffer.waiting and not self.closed:
            if not buffer.must_commit:
                return False
            await self._commit(buffer.collect(keep_waiting=True))
            return True
        slots = 0 if self.closed else self._free_slots()
        if buffer.deadline and not (slots or self.closed or buffer.must_commit):
            return False  # The outcomes can share a commit with the next claim.
        free = 0 if self._claiming else slots
        settlements = buffer.collect()
        if buffer.is_flushing:
            buffer.add(settlements)
            await asyncio.sleep(_FLUSH_POLL_S)
        elif settlements:
            await self._settle_finished(settlements, free)
        elif free:
            self._claiming = self._loop.create_task(self._claim(free))
        else:
            return self.closed and not self.busy
        return True

    async def _recover(self, error: Exception) -> None:
        with suppress(Exception):
            self.runner.report_error(error)
        await asyncio.sleep(_RECOVERY_S)

    def _report_cancelled(self) -> None:
        """Report that the consumer has stopped although its loop is still running."""
        if not self.closed:
            self.runner.emit(
                "consumer_error", error="the application cancelled the consumer's task"
            )

    def _free_slots(self) -> int:
        return self.spec.pool_options.concurrency - len(self._tasks) + len(self._waiting)

    def return_slot(self, invocation: Invocation) -> bool:
        """Let others use a handler's slot, and return whether they can. Call it on the loop."""
        if invocation.taken or list(self._waiting.values()).count(None) >= WAITING_MAX:
            return False
        self._waiting[invocation] = None
        self._assign_slots()
        return True

    async def take_slot(self, invocation: Invocation) -> None:
        """Wait until a handler has a slot again. It precedes new messages."""
        if invocation in self._waiting:
            del self._waiting[invocation]
            future = self._waiting[invocation] = self._loop.create_future()
            self._assign_slots()
            await future

    def _assign_slots(self) -> None:
        for invocation, future in list(self._waiting.items()):
            if future is not None and not future.done() and self._free_slots() > 0:
                del self._waiting[invocation]
                future.set_result(None)
        self._wake()

    async def _settle_finished(self, settlements: Settlements, free: int) -> None:
        buffer = self._buffer
        releases, others = split_releases(settlements)
        if releases and free:
            buffer.add(others)
            await self._commit(releases)
            return
        plan = buffer.plan(free) if free else None
        if plan is None:
            self._launch(await self._commit(settlements, free))
        else:
            leases = await self._commit(settlements, plan.limit, **buffer.claim_options)
            buffer.fill(plan, leases, self._is_alive)

    async def _commit(
        self,
        settlements: Settlements,
        limit: int = 0,
        **options: Any,  # noqa: ANN401
    ) -> Sequence[Lease]:
        self._committing = settlements
        try:
            leases = await self._settle_and_claim(settlements, limit, 0.0, **options)
        except BaseException:
            self._buffer.add(settlements)  # Settling twice is harmless (guarantee P6).
            raise
        finally:
            self._committing = []
        self._buffer.committed(settlements)
        return leases

    async def _claim(self, free: int) -> None:
        """Wait for messages in a separate task, so that the dispatcher can keep settling."""
        try:
            self._launch(await self._settle_and_claim([], free, None))
        except Exception as error:  # noqa: BLE001 - the dispatcher claims again
            await self._recover(error)
        finally:
            self._claiming = None
            self._wake()

    def _wake(self) -> None:
        if self._wakeup is not None:
            self._wakeup.set()

    def _on_permits(self) -> None:
        """Wake the dispatcher. Called on the connection thread."""
        with suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(self._wake)

    async def _settle_and_claim(
        self,
        settlements: Settlements,
        limit: int,
        timeout: float | None,
        **options: Any,  # noqa: ANN401
    ) -> Sequence[Lease]:
        """Settle and claim, retrying transient errors."""
        backoff: Backoff | None = None
        while True:
            try:
                if limit and not self.closed:
                    if backoff is not None and backoff.is_group_lost:
                        await asyncio.to_thread(self.runner.restore_group)
                    group = self.runner.group
                    result = await self.backend.asettle_and_claim(
                        group,
                        settlements,
                        limit,
                        timeout=timeout,
                        auto_renew=self._is_alive,
                        **options,
                    )
                    return result.leases
                stale = await self.backend.asettle(settlements)
                if self.closed:
                    self.runner.record_commit(settlements, stale)
                return ()
            except Exception as error:  # noqa: BLE001 - reported by Backoff
                backoff = backoff or Backoff(self.runner)
                delay = backoff.next_delay(error, closed=self.closed)
            if delay is None:
                self.closed = True
                return ()
            await asyncio.sleep(delay)

    def _is_alive(self) -> bool:
        """The liveness check of this pool's leases. It is called on any thread."""
        # A claim that is still waiting when its loop closes can never release what it received.
        is_orphaned = self._claiming is not None and self._loop.is_closed()
        return self._probe.thread.is_alive() and not is_orphaned

    def _launch_prefetched(self) -> bool:
        """Start prefetched messages, and return whether that has filled every slot."""
        buffer = self._buffer
        if self.closed or self._committing or buffer.must_commit or self._is_torn_down():
            return False
        for _ in range(self._free_slots()):
            lease = buffer.take()
            if lease is None:
                return False
            self._launch((lease,))
        return True

    def _launch(self, leases: Sequence[Lease]) -> None:
        if self.closed:
            self._buffer.add([(lease, RELEASED) for lease in leases])
            self.released += len(leases)
            self._wake()
            return
        if len(leases) > (free := self._free_slots()):  # `take_slot` has preceded the claim
            self._buffer.add([(lease, UNSTARTED) for lease in leases[free:]])
            leases = leases[:free]
        for index, lease in enumerate(leases):
            try:
                invocation = self.runner.new_invocation((lease,))
                invocation.pool = self
                # Custom task factories may not accept a `context` argument.
                self._tasks[invocation] = self._context.run(
                    self._loop.create_task, self._handle(invocation)
                )
            except Exception:
                self._buffer.add([(unstarted, RELEASED) for unstarted in leases[index:]])
                raise
        if leases:
            self.notifier.wake_monitor()

    async def _handle(self, invocation: Invocation) -> None:
        if invocation not in self._tasks:  # An eager task factory starts it before it is added.
            await asyncio.sleep(0)
        if self._halted and invocation.take():
            del self._tasks[invocation]
            self._buffer.add([(invocation.leases[0], UNSTARTED)])
            self._close()
            return
        began = invocation.began = perf_counter()
        try:
            self._buffer.tracker.started(invocation.leases[0])
            settlements = await self._run(invocation)
        except BaseException as error:  # noqa: BLE001 - the slot and the loop must survive
            settlements = self.runner.internal_error(invocation.leases, error)
        if not invocation.take():
            self._stuck.pop(invocation, None)  # An abandoned handler has finally returned.
            self._settle_timed_out(invocation)
            return
        del self._tasks[invocation]
        self._complete(invocation, settlements, perf_counter() - began)

    def _complete(self, invocation: Invocation, settlements: Settlements, seconds: float) -> None:
        log = self.runner.attempt_log
        acked = len(settlements) == 1 and isinstance(settlements[0][1], Ack)
        if not acked or invocation.cancel_reason is not None or log.wants_all():
            log.record(invocation, settlements, seconds)
        self._buffer.finish(invocation.leases, settlements, seconds)
        if self._waiting:
            self._waiting.pop(invocation, None)
            self._assign_slots()
        launched = False
        try:
            # Starting the next task here saves a loop iteration per message.
            launched = self._launch_prefetched()
        finally:
            if not launched:
                self._wake()
        released_count = count_released(settlements)
        self.released += released_count
        self.finished += invocation.size - released_count
        self.notifier.notify_if_waiting()

    async def _run(self, invocation: Invocation) -> Settlements:
        runner = self.runner
        arguments = runner.decode_arguments(invocation)
        if arguments is None:
            return invocation.undecoded
        timer = self._start_timer(invocation)
        try:
            value, error = await runner.await_handler(invocation, arguments)
        except asyncio.CancelledError as cancelled:
            if invocation.cancel_reason in ("timeout", "forced"):
                return runner.abandoned(invocation, invocation.cancel_reason)
            if invocation.cancel_reason is None and not self._is_torn_down():
                return runner.task_cancelled(invocation)
            # A drain or loop shutdown does not count as an attempt.
            invocation.cancel_reason = "drain"
            return runner.raised(invocation, cancelled)
        finally:
            if timer is not None:
                timer.cancel()
        if error is not None:
            return runner.raised(invocation, error)
        return runner.returned(invocation, value)

    def _is_torn_down(self) -> bool:
        """Whether the dispatcher was cancelled too, as happens when the loop shuts down."""
        dispatcher = self._dispatcher
        return dispatcher is None or dispatcher.done() or dispatcher.cancelling() > 0

    def _start_timer(self, invocation: Invocation) -> asyncio.TimerHandle | None:
        timeout = invocation.route.timeout
        if timeout is None:
            return None
        invocation.deadline = self.backend.monotonic() + timeout  # The task may have waited.
        return self._loop.call_later(timeout, self._time_out, invocation)

    def _time_out(self, invocation: Invocation) -> None:
        if invocation not in self._tasks or invocation.cancel_reason is not None:
            return
        deadline = invocation.deadline or 0.0
        now = max(self.backend.monotonic(), deadline)  # a timer can be early
        if not invocation.is_overdue(now):
            self._loop.call_later((invocation.deadline or now) - now, self._time_out, invocation)
            return
        self.runner.report_timeout(invocation)
        self._interrupt(invocation, "timeout")

    def _interrupt(self, invocation: Invocation, cancel_reason: CancelReason) -> None:
        """Cancel a task that is still running, and abandon it if it does not end."""
        task = self._tasks.get(invocation)
        if task is None or invocation.cancel_reason is not None:
            return
        invocation.cancel(cancel_reason)
        invocation.note_interruption(task)
        task.cancel()
        self._loop.call_later(CANCEL_GRACE_S, self._abandon_task, invocation, cancel_reason)

    def _abandon_task(self, invocation: Invocation, cancel_reason: CancelReason) -> None:
        """Stop waiting for a task, and settle its message unless that may have to keep a key."""
        if invocation not in self._tasks or not invocation.take():
            return
        task = self._tasks.pop(invocation)
        self._add_stuck(invocation)
        settlements = self.runner.abandoned(invocation, cancel_reason)
        self.runner.report_stuck(invocation, self._probe.thread.name)
        if may_keep_keys(cancel_reason, settlements):
            self._defer(invocation, task, cancel_reason, settlements)
            self._waiting.pop(invocation, None)
            self._assign_slots()
            if not self.closed:  # Otherwise the monitor or the drain's hand-over reports it.
                self._check_timed_out(self.backend.monotonic())
            self.notifier.wake_monitor()
        else:
            self._complete_abandoned(invocation, settlements)

    def _defer(
        self,
        invocation: Invocation,
        task: asyncio.Task[None],
        cancel_reason: CancelReason,
        settlements: Settlements,
    ) -> None:
        commit = partial(self._complete_abandoned, invocation)
        is_running = partial(self._is_running, invocation, task)
        self._timed_out[invocation] = TimedOutCall(
            invocation, cancel_reason, settlements, commit, is_running
        )

    def _is_running(self, invocation: Invocation, task: asyncio.Task[None]) -> bool:
        """Return whether an abandoned call can still run. A `def` job outlives a closed loop."""
        has_thread = any(each.cancelled.has_thread for each in invocation.deliveries)
        return has_thread or not (task.done() or self._loop.is_closed())

    def _complete_abandoned(self, invocation: Invocation, settlements: Settlements) -> None:
        now = perf_counter()
        self._complete(invocation, settlements, now - (invocation.began or now))

    def check(self, now: float) -> None:
        """Detect lost leases, cancellations and a blocked loop. Called by the timeout monitor."""
        if self.runner.needs_monitoring:
            for invocation in list(self._tasks):
                self.runner.check_leases(invocation)
                if self.runner.must_interrupt(invocation):
                    with suppress(RuntimeError):  # The loop is closed.
                        self._loop.call_soon_threadsafe(self._interrupt, invocation, "forced")
        self._check_timed_out(now)
        stack = self._probe.check(now) if self._tasks else None
        if stack is not None and not self._is_blocked_by_another():
            self.runner.emit("loop_blocked", seconds=BLOCKED_S, stack=stack)

    def _settle_keyless(self, owner: Slot | Invocation) -> None:
        """Called on the thread of the monitor or of a request."""
        with suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(super()._settle_keyless, owner)

    def _is_blocked_by_another(self) -> bool:
        """Whether another consumer's handler blocks the loop. That consumer reports it."""
        task = asyncio.current_task(self._loop)
        if task is None or task in list(self._tasks.values()):
            return False
        return getattr(task.get_coro(), "cr_code", None) is TaskPool._handle.__code__

    def close(self) -> None:
        """Stop claiming. The dispatcher exits once all tasks have finished and are settled."""
        self._call_on_loop(self._close)

    def _close(self) -> None:
        self.closed = True
        if self._claiming is not None:
            self._claiming.cancel()
        self._wake()

    def cancel(self) -> None:
        """Cancel the running tasks."""
        self._call_on_loop(self._cancel)

    def _cancel(self) -> None:
        for invocation, task in self._tasks.copy().items():
            if invocation.cancel_reason is None:
                invocation.cancel("drain")
                task.cancel()

    def abandon(self) -> None:
        """Stop waiting for the running tasks and release their messages."""
        self._call_on_loop(self._abandon)

    def _abandon(self) -> None:
        for invocation in list(self._tasks):
            has_timed_out = invocation.cancel_reason == "timeout"
            self._abandon_task(invocation, "timeout" if has_timed_out else "drain")
        self._hand_over_timed_out()
        for owner in list(self._timed_out):
            self._settle_timed_out(owner)
        self._wake()

    def release_remaining(self) -> None:
        """Settle on the calling thread, because the loop is blocked or closed."""
        settlements: Settlements = []
        for invocation, task in self._tasks.copy().items():
            if invocation.take():
                if not self._loop.is_closed():
                    self._add_stuck(invocation)
                # A task that blocks the loop also blocks its own timer.
                blocks = not invocation.cancel_reason and asyncio.current_task(self._loop) is task
                if blocks and invocation.is_overdue(self.backend.monotonic()):
                    invocation.cancel("timeout")
                reason: CancelReason = (
                    "timeout" if invocation.cancel_reason == "timeout" else "drain"
                )
                outcomes = self.runner.abandoned(invocation, reason)
                if may_keep_keys(reason, outcomes):
                    self._defer(invocation, task, reason, outcomes)
                else:
                    settlements += outcomes
        self.released += len(settlements)
        self.ended = True
        self._hand_over_timed_out()
        timed_out, self._timed_out = self._timed_out, {}
        unkept = [pair for call in timed_out.values() for pair in call.pending]
        self.released += count_released(unkept)
        settlements += unkept
        settlements += self._buffer.collect_after_flush() + self._committing
        if settlements:
            self.runner.record_commit(settlements, self.backend.settle(settlements))
            self._buffer.committed(settlements)

    def _call_on_loop(self, function: Callable[[], object]) -> None:
        try:
            self._loop.call_soon_threadsafe(function)
        except RuntimeError:
            self.closed = True
            self.release_remaining()  # The loop is closed.


class _LoopProbe:
    """Detects an unresponsive event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.thread = threading.current_thread()
        self._loop = loop
        self._ping_sent_at: float | None = None
        self._reported = False

    def check(self, now: float) -> str | None:
        """Ping the loop. If a ping is overdue, return the stack of the loop's thread once."""
        if self._ping_sent_at is None:
            self._ping_sent_at = now
            self._reported = False
            with suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self._pong)
        elif now - self._ping_sent_at >= BLOCKED_S and not self._reported:
            self._reported = True
            stack = walk(innermost_frames().get(self.thread.ident or 0))
            lines = ((frame, frame.f_lineno) for frame in stack)
            summary = traceback.StackSummary.extract(lines, limit=_STACK_FRAMES)
            summary.reverse()
            return "".join(summary.format())
        return None

    def _pong(self) -> None:
        self._ping_sent_at = None


class LoopThread:
    """A background event loop for applications that do not provide one."""

    def __init__(self) -> None:
        self._stopping = False
        self._created: Future[None] = Future()
        self._thread = threading.Thread(target=self._run, name="embedq-loop", daemon=True)
        self._thread.start()
        self._created.result()

    def _run(self) -> None:
        try:
            # A selector of gevent works only in the thread that has created it. On
            # Windows, a loop that the main thread creates would replace the signal wakeup fd.
            self.loop = asyncio.new_event_loop()
            add_fallback_executor(self.loop)
        except BaseException as error:  # noqa: BLE001 - raised by the constructor
            self._created.set_exception(error)
            return
        self._created.set_result(None)
        asyncio.set_event_loop(self.loop)
        try:
            run_with_restart(self._run_until_stopped)
        finally:
            self._cleanup()

    def _run_until_stopped(self) -> None:
        while not self._stopping:
            self.loop.run_forever()  # Resume if a handler calls loop.stop().

    def _cleanup(self) -> None:
        tasks = asyncio.all_tasks(self.loop)
        for task in tasks:
            task.cancel()
        self._finish(_wait_for_tasks(tasks))
        self._finish(self.loop.shutdown_asyncgens())
        self.loop.close()

    def _finish(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self.loop.run_until_complete(asyncio.wait_for(coroutine, CANCEL_GRACE_S))

    def stop(self, timeout: float) -> bool:
        """Stop the loop. Return False if a handler still blocks it after `timeout`."""
        self._stopping = True
        with suppress(RuntimeError):  # The loop is already closed.
            self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(timeout)
        return not self._thread.is_alive()


async def _wait_for_tasks(tasks: set[asyncio.Task[Any]]) -> None:
    if tasks:
        await asyncio.wait(tasks, timeout=CANCEL_GRACE_S / 2)
