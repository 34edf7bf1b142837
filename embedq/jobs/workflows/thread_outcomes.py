"""Observe when the outcome of a thread or an executor call is read, and which ones exist."""

from __future__ import annotations

import sys
import threading
import traceback
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from embedq.support.imports import imported_module
from embedq.support.lazy_modules import lazy_module

if TYPE_CHECKING:
    from embedq.support import awaiting
else:
    awaiting = lazy_module("embedq.support.awaiting", globals())


def watch(owner: Any, on_read: Callable[[int], None]) -> None:  # noqa: ANN401
    """Call `on_read` with each thread that joins a thread, or reads the outcome of a future.

    That includes the threads that are already waiting for it. Only this one object is changed.
    """
    is_thread = isinstance(owner, threading.Thread)
    names = ("join",) if is_thread else ("result", "exception")

    def read(name: str, *args: object, **kwargs: object) -> object:
        try:
            return getattr(type(owner), name)(owner, *args, **kwargs)
        finally:
            if not owner.is_alive() if is_thread else owner.done():
                on_read(threading.get_ident())

    for name in names:
        setattr(owner, name, partial(read, name))
    for thread, innermost in sys._current_frames().items():  # noqa: SLF001
        for frame, _ in traceback.walk_stack(innermost):
            if frame.f_code.co_name in names and frame.f_locals.get("self") is owner:
                on_read(thread)


def existing_owners() -> set[object]:
    """Return the threads, and the futures of the executor calls that are queued or running."""
    owners: set[object] = set(threading.enumerate())
    if imported_module("concurrent.futures.thread") is not None:
        owners.update(awaiting.unfinished_calls())
    return owners
