"""Find the queues through which the code of a job can pass the outcome of a step to other code."""

from __future__ import annotations

import dis
import inspect
import queue
from collections.abc import Iterable
from functools import lru_cache
from types import CodeType, FrameType, MemberDescriptorType
from typing import Final

from embedq.support.frames import variables
from embedq.support.imports import imported_module

_WRITING: Final = ("put", "put_nowait")
_READING: Final = ("get", "get_nowait")
_VARIABLES: Final = ("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL")


def written(frames: list[FrameType]) -> list[object]:
    """Return the queues that some functions write and do not read, unlike a connection pool."""
    own = set(map(id, read(frames)))
    return [each for each in _queues(frames, _WRITING) if id(each) not in own]


def read(frames: list[FrameType]) -> list[object]:
    """Return the queues that some functions read."""
    return _queues(frames, _READING)


def _queues(frames: Iterable[FrameType], methods: tuple[str, ...]) -> list[object]:
    asyncio_queue = getattr(imported_module("asyncio"), "Queue", queue.Queue)
    types = (queue.Queue, queue.SimpleQueue, asyncio_queue)
    values = (_value(each, path) for each in frames for path in _receivers(each.f_code, methods))
    return [each for each in values if issubclass(type(each), types)]


@lru_cache(maxsize=1024)
def _receivers(code: CodeType, methods: tuple[str, ...]) -> set[tuple[str, ...]]:
    """Return the expressions whose methods a function uses, such as `("self", "results")`."""
    found: set[tuple[str, ...]] = set()
    path: tuple[str, ...] = ()
    for each in dis.get_instructions(code):
        if any(name in each.opname for name in _VARIABLES):  # it can be fused with another one
            path = each.argval[-1:] if type(each.argval) is tuple else (each.argval,)
        elif path and each.opname in {"LOAD_ATTR", "LOAD_METHOD"}:
            if each.argval in methods:
                found.add(path)
            path += (each.argval,)
        elif each.opname != "EXTENDED_ARG":
            path = ()
    return found


def _value(frame: FrameType, path: tuple[str, ...]) -> object:
    """Evaluate an expression without running the application's code. It is None if undefined."""
    value = variables(frame).get(path[0], frame.f_globals.get(path[0]))
    for name in path[1:]:
        owner, value = value, inspect.getattr_static(value, name, None)
        if type(value) is MemberDescriptorType:  # a slot
            value = getattr(owner, name, None)
    return value
