"""Wrap a method that other libraries and tests can also replace, before or afterwards."""

# ruff: noqa: ANN401

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from types import FunctionType
from typing import Any
from weakref import WeakSet

_wrappers: WeakSet[Callable[..., Any]] = WeakSet()


def wrap(
    cls: type, name: str, wrapper: Callable[..., Any], *, is_class_method: bool = False
) -> None:
    """Replace a method with `wrapper`, whose first argument is the original method.

    A mock is left unchanged, and so is a method that already has a wrapper, even in a base class
    or below the wrappers of other libraries.
    """
    member: Any = inspect.getattr_static(cls, name, None)  # gevent's `Thread` inherits its methods
    if not hasattr(member, "__get__") or _is_wrapper(inspect.unwrap(member, stop=_is_wrapper)):
        return

    def original(receiver: Any, /, *args: Any, **kwargs: Any) -> Any:
        # A descriptor such as OpenTelemetry's finds its instance only if it is bound.
        if is_class_method:
            return member.__get__(None, receiver)(*args, **kwargs)
        return member.__get__(receiver, type(receiver))(*args, **kwargs)

    @functools.wraps(getattr(member, "__func__", member))
    def method(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    _wrappers.add(method)
    setattr(cls, name, classmethod(method) if is_class_method else method)


def _is_wrapper(member: object) -> bool:
    return type(member) is FunctionType and member in _wrappers
