"""Support for exceptions that refuse attribute assignments, such as frozen dataclasses."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import TracebackType
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class PreserveError(Generic[T]):
    """Wraps a context manager, so that a frozen error of its block propagates unchanged.

    `contextlib.contextmanager` assigns `__traceback__` after its generator has finished. If the
    error refuses that, the exception of the assignment replaces it.
    """

    __slots__ = ("_manager",)

    def __init__(
        self, manager: AbstractContextManager[T] | AbstractAsyncContextManager[T]
    ) -> None:
        self._manager: Any = manager

    def __enter__(self) -> T:
        return self._manager.__enter__()  # type: ignore[no-any-return]

    def __exit__(
        self, kind: object, error: BaseException | None, frames: TracebackType | None
    ) -> Any:  # noqa: ANN401
        try:
            return self._manager.__exit__(kind, error, frames)
        except Exception as failure:
            if error is None or not _is_refused_assignment(failure, error):
                raise
            BaseException.with_traceback(error, frames)
            return False

    async def __aenter__(self) -> T:
        return await self._manager.__aenter__()  # type: ignore[no-any-return]

    async def __aexit__(
        self, kind: object, error: BaseException | None, frames: TracebackType | None
    ) -> Any:  # noqa: ANN401
        try:
            return await self._manager.__aexit__(kind, error, frames)
        except Exception as failure:
            if error is None or not _is_refused_assignment(failure, error):
                raise
            BaseException.with_traceback(error, frames)
            return False


def _is_refused_assignment(failure: Exception, error: BaseException) -> bool:
    """Return whether `failure` is what an assignment to the traceback of `error` raises."""
    try:
        error.__traceback__ = error.__traceback__
    except Exception as refusal:  # noqa: BLE001 - the application's class can raise anything
        return type(refusal) is type(failure) and refusal.args == failure.args
    return False
