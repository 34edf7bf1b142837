"""One call of an async step, whose outcome the job receives at its turn."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from embedq.errors import UsageError
from embedq.jobs.running.attempt import check_uninterrupted
from embedq.jobs.workflows.steps import MISSING, StepCall, StoredError, check_result
from embedq.jobs.workflows.task_scheduler import TaskScheduler
from embedq.jobs.workflows.turns import Key
from embedq.jobs.workflows.unscheduled import Unscheduled
from embedq.jobs.workflows.waits import Waits
from embedq.policy import RetryPolicy
from embedq.storage.read.journal import StepError
from embedq.workers.hooks.hooks import PreserveError

T = TypeVar("T")

#: How much longer than in the earlier run a replayed step waits for its cancellation.
_CANCELLATION_MARGIN_S: Final = 5.0


async def _commit(function: Callable[[], T]) -> T:
    """Call a function in a thread, and let it finish even if the task is cancelled."""
    result = asyncio.get_running_loop().run_in_executor(None, copy_context().run, function)
    try:
        return await asyncio.shield(result)
    except asyncio.CancelledError:
        with suppress(Exception):
            await asyncio.shield(result)
        raise


class AsyncStepCall(StepCall):
    """A step of a task."""

    def __init__(
        self,
        waits: Waits,
        scheduler: TaskScheduler | Unscheduled,
        name: str,
        function: Callable[..., Any],
        policy: RetryPolicy | None,
    ) -> None:
        super().__init__(waits, name, function, policy)
        self._scheduler = scheduler
        self._is_replayed = False
        #: The outcome that the turns expect the step to receive.
        self._key: Key | None = None
        #: The number of the error that this call has stored, or is storing.
        self._number: int | None = None

    async def arun(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        """Async variant of `run`."""
        async with PreserveError(self._scheduler.operation(str(self._name), is_step=True)):
            with self._running:
                self._reserve()
                try:
                    value = await self._outcome_in_group(args, kwargs)
                except BaseException as error:
                    self._withdraw()
                    if isinstance(error, asyncio.CancelledError):
                        self._note_cancellation(error)
                    self._abort(asyncio.current_task())
                    if self._is_history_failure(error):
                        await self._scheduler.call(partial(self._end_history, error))
                    raise
        self._end_section()
        return value

    async def _outcome_in_group(
        self, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> object:
        """Let the task compensate if its TaskGroup cancels it for the job's cancellation."""
        try:
            if (start := self._announce()).needs_check:
                await self._scheduler.check_start(start)
            return await self._aoutcome(args, kwargs)
        except asyncio.CancelledError:
            if self._running.outer or not self._scheduler.is_cancelled_by_group():
                raise
        self._withdraw()
        self._waits.journal.discard_nested_errors(self._running)
        raise await self._interrupt()

    async def _interrupt(self) -> BaseException:
        """Store that the step raises the job's cancellation, and return that at its turn."""
        await self._astore_error(self._interruption())
        await self._scheduler.call(self._waits.journal.save_caught_errors)
        return self._waits.cancelled()

    async def _aoutcome(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        scheduler, waits = self._scheduler, self._waits
        while isinstance(value := await self._afind(), StoredError):
            self._is_replayed = True
            if not value.is_cancelled_call:
                await self._await_stored_turn(value.entry.number, value.error is None)
                if value.error is None and waits.journal.unsaved:
                    await scheduler.call(waits.journal.save_caught_errors)
                raise self._replayed(value)
            await self._await_cancellation(value.entry)
        if value is not MISSING:
            self._is_replayed = True
            await self._await_stored_turn(0)
            return value
        is_interrupted = self._starts_cleanup() or (
            scheduler.interrupts_step() and not self._running.outer
        )
        while value is MISSING:
            if self._due is not None and not is_interrupted:
                is_interrupted = await scheduler.back_off(self._running, self._due)
                is_interrupted = is_interrupted or await scheduler.call(self._end_backoff)
            if is_interrupted:
                raise await self._interrupt()
            if waits.period is not None:
                await waits.period.aend()
            if waits.has_history is False and not waits.journal.has_unsaved_observations:
                self._start()
            else:
                await scheduler.call(self._start)
            value = await self._acall(args, kwargs)
        return value

    async def _afind(self) -> object:
        """Call `_find`, in a thread if it must read a value from the host."""
        journal = self._waits.journal
        errors = journal.errors.get(self._name)
        if journal.results.get(self._name) == b"" or (errors and errors[0].is_omitted):
            return await self._scheduler.call(self._find)
        return self._find()

    async def _acall(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        try:
            value = self._function(*args, **kwargs)
            if inspect.isawaitable(value):  # A plain function has already done its work.
                value = await value
        except Exception as error:
            entry = self._judge(error)
            if entry is not None and self._record(await self._astore_error(entry, error), error):
                return MISSING
            raise
        check_result(self._name, value)
        check_uninterrupted(self._delivery, asyncio.current_task())
        turn = self._reserve_turn(0)
        value = await _commit(partial(self._save, value, turn))
        await self._await_turn()
        return value

    async def _astore_error(self, entry: StepError, error: Exception | None = None) -> StepError:
        """Store an entry, and wait for its turn if the job receives it."""
        if entry.state == "retrying":  # it takes a turn if a cancellation interrupts the backoff
            entry = replace(entry, turn=0 if self._scheduler.is_ordered(self._running) else None)
        else:
            entry = replace(entry, turn=self._reserve_turn(entry.number))
        if entry.state == "interrupted":
            self._scheduler.expect_cancellation()
        if entry.state != "caught":
            self._number = entry.number
            await _commit(partial(self._store_error, entry, error))
        await self._await_turn()
        return entry

    # Turns

    def _reserve_turn(self, number: int) -> int | None:
        if not self._scheduler.is_ordered(self._running):
            return None
        self._key = (self._name, number)
        return self._waits.journal.turns.reserve(self._key)

    async def _await_stored_turn(self, number: int, is_cancellation: bool = False) -> None:  # noqa: FBT001, FBT002
        if self._waits.journal.turns.is_ordered(key := (self._name, number)):
            self._key = key
            if is_cancellation:
                self._scheduler.expect_cancellation()
            await self._await_turn()

    async def _await_turn(self) -> None:
        if self._key is not None:
            await self._scheduler.await_turn(self._key, self._running)
            self._key = None

    def _withdraw(self) -> None:
        if self._key is not None:
            self._waits.journal.turns.withdraw(self._key)
            self._key = None

    # A task that the job cancels

    def _note_cancellation(self, error: BaseException) -> None:
        """Record that the job has cancelled the step, as `asyncio.timeout` does."""
        waits, journal = self._waits, self._waits.journal
        if not (self._is_replayed or waits.ending or self._delivery.cancelled.requested):
            journal.discard_nested_errors(self._running)
            number, turn = self._number or self._error_number(), None
            if self._scheduler.is_ordered(self._running):
                turn = journal.turns.assign((self._name, number))
            journal.note_step_error(error, number, self._running, turn)

    async def _await_cancellation(self, stored: StepError) -> None:
        """Let the job cancel the step again. An exception would not end its `asyncio.timeout`.

        It returns if the job does not, and has done nothing that the step could contradict.
        """
        journal, seconds = self._waits.journal, stored.due / 1000 + _CANCELLATION_MARGIN_S
        self._key = (self._name, stored.number)
        journal.turns.hold(self._key)
        try:
            await asyncio.sleep(seconds)
            while journal.turns.has_earlier(self._key):  # noqa: ASYNC110  # they can cause it
                await asyncio.sleep(_CANCELLATION_MARGIN_S)
        except asyncio.CancelledError as error:
            journal.note_stored_error(error, stored, self._running, is_replayed=False)
            raise
        # The failure of another task, which has been reopened, can have caused the cancellation.
        is_reopened = journal.is_concurrent and bool(journal.reopened)
        if not is_reopened and (stored.is_handled or journal.has_later_effects(self._waits.used)):
            refusal = UsageError(
                f"the job cancelled step {self._name!r} in an earlier run and continued with "
                f"other steps, but has not done so again within {seconds:.0f} s",
                hint="restore the earlier timeout around the step and redrive the job, or run the "
                f"step again with --reopen {self._name!r}",
            )
            self._waits.refuse(refusal)
        self._withdraw()
        discarded = replace(stored, state="discarded", parent=self._running.parent)
        await self._scheduler.call(partial(journal.save_errors, [discarded]))
        self._is_replayed = False
