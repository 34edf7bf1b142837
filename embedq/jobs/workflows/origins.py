"""Record the code that prepares a step, which may have returned when that step starts.

A function can return the coroutine of `astep`, or pass `JobContext.step` to a thread.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from functools import update_wrapper
from typing import Any, Generic, TypeVar, cast

from embedq.jobs.workflows.callers import application_frames
from embedq.jobs.workflows.waits import Waits

F = TypeVar("F", bound=Callable[..., Any])


def note_origin(waits: Waits, name: object = None) -> None:
    """Have the next step or wait record the current stack, unless `name` is only replayed."""
    journal = waits.loaded
    if journal and journal.code.is_current and type(name) is str and name in journal.results:
        return
    frames, _ = application_frames(sys._getframe(1))  # noqa: SLF001
    waits.origins.append(frames)


def on_call(action: Callable[[tuple[Any, ...]], None]) -> Callable[[F], F]:
    """Make a coroutine function pass its arguments to `action` when it is called."""

    def decorate(function: F) -> F:
        def call(*args: object, **kwargs: object) -> object:
            action(args)
            return function(*args, **kwargs)

        if sys.version_info >= (3, 12):
            inspect.markcoroutinefunction(call)
        else:  # `inspect` reads this flag, and the interpreter does not
            flags = call.__code__.co_flags | inspect.CO_COROUTINE
            call.__code__ = call.__code__.replace(co_flags=flags)
        return cast("F", update_wrapper(call, function))

    return decorate


class _ObservedMethod(Generic[F]):
    def __init__(self, action: Callable[[Any], None], method: F) -> None:
        self._action, self.__wrapped__, self.__doc__ = action, method, method.__doc__

    def __get__(self, instance: object, owner: type | None = None) -> object:
        if instance is not None:
            self._action(instance)
        return self.__wrapped__.__get__(instance, owner)


def on_read(action: Callable[[Any], None]) -> Callable[[F], F]:
    """Make a method pass its object to `action` when it is read from that object."""

    def decorate(method: F) -> F:
        return cast("F", _ObservedMethod(action, method))

    return decorate
