"""Safe access to frames that another thread may be executing.

Python 3.11 creates the object of a frame on first access, and that allocation can start a garbage
collection. A finalizer or callback then lets the other thread leave the frame, and the interpreter
crashes or deadlocks. Later versions collect garbage only between bytecode instructions.
"""

import gc
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from operator import call
from types import FrameType
from typing import Any, Final, TypeVar, cast

T = TypeVar("T")

_COLLECTS_IN_ALLOCATIONS: Final = sys.version_info < (3, 12)


def innermost_frames() -> dict[int, FrameType]:
    """Return the frame that each thread is executing, by the thread's identifier."""
    return _read(sys._current_frames)  # noqa: SLF001, TID251


def walk(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame and its callers."""
    while frame is not None:
        yield frame
        frame = _read(partial(getattr, frame, "f_back"))


def variables(frame: FrameType) -> Mapping[str, Any]:
    """Return the local variables of a frame."""
    return _read(partial(getattr, frame, "f_locals"))


def frame_of(coroutine: object) -> FrameType | None:
    """Return the frame of a coroutine or generator, or None if it has ended or is neither."""
    frame: FrameType | None = _read(partial(getattr, coroutine, "cr_frame", None))
    return frame or _read(partial(getattr, coroutine, "gi_frame", None))


def _read(function: Callable[[], T]) -> T:
    """Call a built-in function, and prevent a garbage collection during the call."""
    if not _COLLECTS_IN_ALLOCATIONS:
        return function()
    results: list[object] = []
    try:
        # Threads can switch after each call in Python code, but not within this statement.
        # The application and a forked child therefore never find the collector disabled.
        results += map(call, (gc.isenabled, gc.disable, function))
    finally:
        if results and results[0]:
            gc.enable()
    return cast("T", results.pop())  # It can contain this frame, which must not refer to it.
