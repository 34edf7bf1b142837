"""Generation of async variants for infrequently called blocking methods."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

S = TypeVar("S")
P = ParamSpec("P")
R = TypeVar("R")


def async_variant(
    method: Callable[Concatenate[S, P], R],
) -> Callable[Concatenate[S, P], Coroutine[Any, Any, R]]:
    """Return a coroutine method that runs `method` in a thread.

    The method runs to completion even if the caller is cancelled.
    """

    @wraps(method)
    async def wrapper(self: S, /, *args: P.args, **kwargs: P.kwargs) -> R:
        import asyncio  # noqa: PLC0415  # lazy import

        return await asyncio.shield(asyncio.to_thread(method, self, *args, **kwargs))

    name = method.__name__
    wrapper.__name__ = f"a{name}"
    wrapper.__qualname__ = method.__qualname__.removesuffix(name) + f"a{name}"
    wrapper.__doc__ = f"Async variant of `{name}`."
    return wrapper
