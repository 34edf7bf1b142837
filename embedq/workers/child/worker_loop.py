"""The event loop of a worker process, which its async handlers and hooks share."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio

    from embedq.workers.hooks.hook_loops import HookCall


class WorkerLoop:
    """A loop that is created on demand. With `is_current`, `get_event_loop()` returns it."""

    def __init__(self, *, is_current: bool) -> None:
        self._is_current = is_current
        self._runner: asyncio.Runner | None = None

    def get(self) -> asyncio.AbstractEventLoop:
        """Return the loop."""
        if self._runner is None:
            import asyncio  # noqa: PLC0415 - only async consumers load it

            factory = None if self._is_current else asyncio.new_event_loop
            self._runner = asyncio.Runner(loop_factory=factory)
        return self._runner.get_loop()

    def run_hook(self, hook: HookCall) -> None:
        """Run an async start or stop hook."""
        from embedq.workers.hooks.hook_loops import run_hook  # noqa: PLC0415 - loads asyncio

        run_hook(self.get(), hook)

    def close(self) -> None:
        """Cancel the remaining tasks and close the loop. Safe to call twice."""
        if self._runner is not None:
            self._runner.close()
