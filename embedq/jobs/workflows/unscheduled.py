"""Async steps and waits on an event loop that is not the job's, such as one in a `def` job."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import TypeVar

from embedq.broker.jobs.suspension import Children, WaitRequest
from embedq.jobs.workflows.concurrency import RunningStep, call_in_thread, finish_steps
from embedq.jobs.workflows.starts import Start
from embedq.jobs.workflows.turns import Key
from embedq.jobs.workflows.waits import JobSuspended, Waits
from embedq.storage.read.workflows import WaitRecord

T = TypeVar("T")


class Unscheduled:
    """Has the interface of `TaskScheduler`, and behaves like the threads of a `def` job."""

    def __init__(self, waits: Waits) -> None:
        self._waits = waits

    @asynccontextmanager
    async def operation(self, _name: str, *, is_step: bool = False) -> AsyncIterator[None]:  # noqa: ARG002
        """Run one step or wait. A suspension lets the other steps finish first."""
        try:
            if self._waits.loaded is None:
                await self.call(lambda: self._waits.journal)
            yield
        except JobSuspended:
            await asyncio.to_thread(finish_steps, self._waits.running)
            raise

    async def call(self, function: Callable[[], T]) -> T:
        """Call a function in a thread."""
        return await call_in_thread(function)

    async def check_start(self, start: Start) -> None:
        """Call `Start.check`, while the other tasks continue their replay."""
        await self.call(partial(start.check, can_wait=len(asyncio.all_tasks()) > 1))

    def is_ordered(self, _step: RunningStep) -> bool:
        """Return False, because no outcome takes a turn."""
        return False

    async def await_turn(self, key: Key, _step: RunningStep) -> None:
        """Pass a turn that another event loop has stored."""
        self._waits.journal.turns.hold(key)
        self._waits.journal.turns.withdraw(key)

    def interrupts_step(self) -> bool:
        """Return False, because only one step or wait raises the job's cancellation."""
        return False

    def is_cancelled_by_group(self) -> bool:
        """Return False, because a group does not pass the job's cancellation on."""
        return False

    def expect_cancellation(self) -> None:
        """Do nothing."""

    async def back_off(self, step: RunningStep, due: int) -> bool:
        """Suspend the job, or wait for the next attempt of a step."""
        await self.call(partial(self._waits.back_off, step, due))
        return False

    async def enter(
        self,
        request: WaitRequest,
        children: Callable[[], Children],
        differs: Callable[[str], bool],
        outcome: Callable[[WaitRecord], T],
    ) -> T:
        """Return the `outcome` of a wait that has ended, or suspend the job."""
        return await self.call(lambda: outcome(self._waits.enter(request, children, differs)))
