"""A call of a job's function by the application, whose steps need no job."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from types import CoroutineType
from typing import Any, TypeVar, cast

from embedq.workers.reporting.running_job import DIRECT_CALL

R = TypeVar("R")


def call_directly(function: Callable[..., R], args: Sequence[Any], kwargs: Mapping[str, Any]) -> R:
    """Call a function, and mark its context for as long as it or its coroutine runs."""
    token = DIRECT_CALL.set(True)
    try:
        value = function(*args, **kwargs)
    finally:
        DIRECT_CALL.reset(token)
    return cast("R", _await_directly(value)) if isinstance(value, CoroutineType) else value


async def _await_directly(call: Awaitable[object]) -> object:
    was_direct = DIRECT_CALL.get()
    DIRECT_CALL.set(True)
    try:
        return await call
    finally:
        DIRECT_CALL.set(was_direct)  # a token would fail if another context closes the coroutine
