"""Run an `async def` start or stop hook for a caller that is not a coroutine."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from typing import Final

from embedq.errors import NotRunning
from embedq.support.wakeup import Wakeup

#: Seconds until a hook must have begun. An abandoned handler can block the loop indefinitely.
BEGIN_TIMEOUT_S: Final = 5.0
_POLL_S: Final = 0.25

HookCall = Callable[[], Awaitable[object]]
#: The context variables after a hook, and its exception.
HookOutcome = tuple[Context, BaseException | None]


def run_hook(loop: asyncio.AbstractEventLoop, hook: HookCall) -> None:
    """Run a hook on a loop that no thread is running."""
    apply_outcome(loop.run_until_complete(outcome_of(hook)))


def run_hook_threadsafe(loop: asyncio.AbstractEventLoop, hook: HookCall) -> None:
    """Run a hook on the loop of another thread, and wait for it."""
    responded, done = Wakeup(), Wakeup()
    loop.call_soon_threadsafe(responded.set)
    if not responded.wait(BEGIN_TIMEOUT_S):
        raise _loop_unavailable()
    future = asyncio.run_coroutine_threadsafe(outcome_of(hook), loop)
    future.add_done_callback(lambda _: done.set())
    try:
        while not future.done():
            if not done.wait(_POLL_S) and not loop.is_running():
                raise _loop_unavailable()
    finally:
        future.cancel()
    apply_outcome(future.result())


async def outcome_of(hook: HookCall) -> HookOutcome:
    """Await a hook. Its exception is returned, because SystemExit would stop the loop."""
    try:
        await hook()
    except (Exception, SystemExit) as error:  # noqa: BLE001 - raised by `apply_outcome`
        return copy_context(), error
    return copy_context(), None


def apply_outcome(outcome: HookOutcome) -> None:
    """Raise a hook's exception or set its context variables, as the call of a `def` hook does."""
    context, error = outcome
    if error is not None:
        raise error
    for variable, value in context.items():
        variable.set(value)


def _loop_unavailable() -> NotRunning:
    return NotRunning(
        "an async hook needs the event loop of the handlers, but it is blocked or has stopped",
        hint="move blocking calls to asyncio.to_thread(), and stop the broker before the loop",
    )
