"""The start and stop hooks of one broker in a sandbox."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from functools import partial

from embedq.app.broker import Broker
from embedq.testing.consumer import AsyncCall, Steps
from embedq.testing.loops import BLOCKED_LOOPS, call_sync
from embedq.workers.hook_loops import (
    HookCall,
    apply_outcome,
    outcome_of,
    run_hook,
    run_hook_threadsafe,
)

_log = logging.getLogger("embedq.workers")


class WorkerHooks:
    """Starts before the first handler, and stops with the sandbox or the hooks' event loop."""

    def __init__(self, broker: Broker, own_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
        self._broker = broker
        self._hooks = broker.consumers.hooks
        self._own_loop = own_loop
        self._loop: asyncio.AbstractEventLoop | None = None
        self._finalizer: AsyncIterator[None] | None = None
        self._is_started = False

    def start(self) -> Steps[bool]:
        """Run the start hooks if necessary. Return False if the caller blocks their loop."""
        manager = self._broker.holder.runner
        if self._is_started or (manager is not None and manager.hooks is self._hooks):
            return True
        if self._hooks.uses_loop:
            outcome = yield AsyncCall(partial(outcome_of, self._astart), self._broker.loop)
            if outcome is None:
                return False
            apply_outcome(outcome)
        else:
            call_sync(partial(self._hooks.run_start, self._run_hook))
        self._is_started = True
        return True

    async def _astart(self) -> None:
        await self._hooks.arun_start(call_sync)
        self._loop = asyncio.get_running_loop()
        self._finalizer = self._stop_with_loop()
        await anext(self._finalizer)

    async def _stop_with_loop(self) -> AsyncIterator[None]:
        """Run the stop hooks when the loop closes its async generators."""
        try:
            yield
        finally:
            if self._is_started:
                self._is_started = False
                await self._hooks.arun_stop(call_sync)

    def stop(self) -> None:
        """Run the stop hooks if they are due."""
        if self._is_started:
            self._is_started = False
            call_sync(partial(self._hooks.run_stop, self._run_hook))

    def _run_hook(self, hook: HookCall) -> None:
        loop = self._loop or self._own_loop()
        if loop.is_closed() or loop in BLOCKED_LOOPS.get():
            _log.warning(
                "the sandbox runs an on_worker_stop hook on another event loop, because that of "
                "the handlers is blocked or closed; use `async with broker:` inside the sandbox"
            )
            loop = self._own_loop()
        if loop.is_running():
            run_hook_threadsafe(loop, hook)
        else:
            run_hook(loop, hook)
