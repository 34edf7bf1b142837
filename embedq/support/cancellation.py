"""Deferral of an asyncio cancellation, for a step whose result the caller must receive."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Final

#: Seconds after which a deferred cancellation interrupts the step.
_MAX_DELAY_S: Final = 5.0


async def defer_cancellation(step: Awaitable[object]) -> None:
    """Await `step`. If it succeeds, a cancellation is raised at the caller's next suspension.

    A cancellation that was withdrawn by then, as at the end of `asyncio.timeout`, is not raised.
    """
    task, running = asyncio.current_task(), asyncio.ensure_future(step)
    assert task is not None  # noqa: S101
    loop, earlier = task.get_loop(), task.cancelling()
    cancellation: asyncio.CancelledError | None = None
    while not running.done():
        try:
            await asyncio.wait([running])
        except asyncio.CancelledError as error:
            if cancellation is None:
                loop.call_later(_MAX_DELAY_S, running.cancel)
            cancellation = error
    if cancellation is None:
        running.result()
        return
    if running.cancelled() or running.exception() is not None:
        raise cancellation

    def cancel_again() -> None:
        if task.cancelling() > earlier:
            task.uncancel()
            task.cancel(*cancellation.args)

    loop.call_soon(cancel_again)
