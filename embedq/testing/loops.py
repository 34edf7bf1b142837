"""Calls that a sandbox makes on an event loop, or for a coroutine without its running loop."""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from contextlib import ExitStack
from contextvars import ContextVar, copy_context
from threading import current_thread
from typing import Any, Final, NamedTuple, TypeVar

from embedq.support.imports import imported_module
from embedq.support.wakeup import wait_for_result
from embedq.workers.pools.thread_pool import running_loop

T = TypeVar("T")
#: The event loops that cannot proceed until the current code has returned.
BLOCKED_LOOPS: Final[ContextVar[tuple[object, ...]]] = ContextVar("embedq_loops", default=())
#: True in a job or start hook. An eager sandbox runs what it enqueues after it has ended.
POSTPONES_JOBS: Final[ContextVar[object]] = ContextVar("embedq_postpones_jobs", default=False)
HandlerResult = tuple[Any, BaseException | None]


class AsyncCall(NamedTuple):
    """A call of an `async def` handler or hook, and its event loop if it needs a certain one."""

    function: Callable[[], Coroutine[Any, Any, HandlerResult]]
    loop: asyncio.AbstractEventLoop | None


#: A computation that yields its async calls, so that sync and async methods can share it. It
#: receives None for a call that cannot start yet.
Steps = Generator[AsyncCall, HandlerResult | None, T]


def call_outside_loop(function: Callable[[], T]) -> T:
    """Call a function on this thread, whose event loop, if any, is suspended and hidden.

    Another thread could not use the test's thread-bound objects, such as SQLite connections.
    """
    if (loop := running_loop()) is None:
        return function()
    with ExitStack() as stack:
        stack.callback(BLOCKED_LOOPS.reset, BLOCKED_LOOPS.set((*BLOCKED_LOOPS.get(), loop)))
        if (task := asyncio.current_task()) is not None:
            asyncio._leave_task(loop, task)  # noqa: SLF001
            stack.callback(asyncio._enter_task, loop, task)  # noqa: SLF001
        stack.callback(asyncio._set_running_loop, loop)  # noqa: SLF001
        asyncio._set_running_loop(None)  # noqa: SLF001
        return function()


def call_sync(function: Callable[[], T]) -> T:
    """Like `call_outside_loop`, but prefer a thread that waits in `async_to_sync`.

    In an async test of Django, that thread has the test's transaction.
    """
    asgiref = running_loop() and imported_module("asgiref.sync")
    outer = asgiref and getattr(asgiref.AsyncToSync.executors, "current", None)
    if not outer or getattr(outer, "_work_thread", None) is current_thread():
        return call_outside_loop(function)

    def delegate() -> T:
        context = copy_context()
        result: T = wait_for_result(outer.submit(context.run, function))
        for variable, value in context.items():  # handlers inherit what a start hook has set
            variable.set(value)
        return result

    return call_outside_loop(delegate)
