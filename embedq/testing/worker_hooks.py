"""The start and stop hooks of one broker in a sandbox."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import ExitStack
from functools import partial

from embedq.testing.loops import BLOCKED_LOOPS, POSTPONES_JOBS, AsyncCall, Steps, call_sync
from embedq.workers.hooks.hook_loops import (
    HookCall,
    apply_outcome,
    outcome_of,
    run_hook,
    run_hook_threadsafe,
)
from embedq.workers.hooks.hooks import Hooks

_log = logging.getLogger("embedq.workers")


class WorkerHooks:
    """Starts before the first handler, and stops with the sandbox or the hooks' event loop."""

    def __init__(self, hooks: Hooks, own_loop: asyncio.Runner, cleanup: ExitStack) -> None:
        self._hooks = hooks
        self._own_loop = own_loop
        self._cleanup = cleanup
        #: The loop on which async hooks have started, until they stop.
        self.loop: asyncio.AbstractEventLoop | None = None
        self._finalizer: AsyncIterator[None] | None = None
        self._is_starting = self._is_started = False
        self._starts = 0

    def start(self, loop: asyncio.AbstractEventLoop | None, *, is_async: bool) -> Steps[bool]:
        """Run the start hooks if a handler needs that. Return False if it cannot run yet."""
        if self._is_starting:
            return False
        if self._is_started and (self.loop is None or not is_async):
            return True
        if not self._hooks.uses_loop:
            is_running = [True]  # mutable, because a hook can keep a copy of the context
            token = POSTPONES_JOBS.set(is_running)
            try:
                call_sync(partial(self._hooks.run_start, self._run_hook))
            finally:
                is_running.clear()
                POSTPONES_JOBS.reset(token)
            self._mark_started()
            return True
        outcome = yield AsyncCall(partial(outcome_of, self.astart), loop or self.loop)
        if outcome is None:
            return False
        apply_outcome(outcome)
        return True

    async def astart(self) -> None:
        """Run the start hooks on this loop, after the stop hooks on any previous loop."""
        loop = asyncio.get_running_loop()
        if loop is self.loop:
            return
        try:
            self._is_starting = True
            self.stop()
            await self._hooks.arun_start(call_sync)
        finally:
            self._is_starting = False
        self._mark_started()
        self.loop, self._finalizer = loop, self._stop_with_loop()
        await anext(self._finalizer)

    def _mark_started(self) -> None:
        self._is_started = True
        self._starts += 1
        self._cleanup.callback(self.stop)

    async def _stop_with_loop(self) -> AsyncIterator[None]:
        """Run the stop hooks when the loop closes its async generators."""
        start_number = self._starts
        try:
            yield
        finally:
            if self._is_started and start_number == self._starts:
                await self._hooks.arun_stop(call_sync)
                self.loop, self._is_started = None, False

    def stop(self) -> None:
        """Run the stop hooks if they are due."""
        if self._is_started:
            call_sync(partial(self._hooks.run_stop, self._run_hook))
            self.loop, self._is_started = None, False

    def _run_hook(self, hook: HookCall) -> None:
        loop = self.loop or self._own_loop.get_loop()
        if loop.is_closed() or loop in BLOCKED_LOOPS.get():
            _log.warning(
                "the sandbox runs an on_worker_stop hook on another event loop, because that of "
                "the handlers is blocked or closed; use `async with broker:` inside the sandbox"
            )
            loop = self._own_loop.get_loop()
        if loop.is_running():
            run_hook_threadsafe(loop, hook)
        else:
            run_hook(loop, hook)
