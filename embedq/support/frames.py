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

from embedq.support.fork import on_fork

T = TypeVar("T")

_COLLECTS_IN_ALLOCATIONS: Final = sys.version_info < (3, 12)
#: Up to Python 3.12, `variables` updates a snapshot in the frame, which `locals()` returns too.
#: It keeps replaced values alive, and their finalizers can crash a read from another thread.
HAS_SNAPSHOTS: Final = sys.version_info < (3, 13)


class _Reads(dict[int, list[object]]):
    """The results of each read in progress. The first is whether the collector was enabled."""

    def forked_in_child(self) -> None:
        """Restore the collector, because the reading threads do not exist in the child."""
        if any(results and results[0] for results in self.values()):
            gc.enable()
        self.clear()


_reads = _Reads()
on_fork(_reads)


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
        _reads[id(results)] = results
        # Threads can switch after each call in Python code, but not within this statement.
        # Only a trace function or an audit hook lets another thread find the collector disabled.
        results += map(call, (gc.isenabled, gc.disable, function))
    finally:
        if results and results[0]:
            gc.enable()
        _reads.pop(id(results), None)
    return cast("T", results.pop())  # It can contain this frame, which must not refer to it.
