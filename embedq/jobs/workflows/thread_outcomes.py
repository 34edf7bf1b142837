"""Observe when the outcome of a thread or an executor call is read, and which ones exist."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from embedq.support import awaiting
from embedq.support.frames import innermost_frames, variables, walk
from embedq.support.imports import imported_module


def watch(owner: Any, on_read: Callable[[int], None]) -> None:  # noqa: ANN401
    """Call `on_read` with each thread that is waiting for a thread or a future.

    The future of a call also reports its later readers. A thread, which can outlast the job, is
    not modified.
    """

    def read(name: str, *args: object, **kwargs: object) -> object:
        try:
            return getattr(type(owner), name)(owner, *args, **kwargs)
        finally:
            if owner.done():
                on_read(threading.get_ident())

    names = ["join"]
    if not isinstance(owner, threading.Thread):
        names = ["result", "exception"]
        for name in names:
            setattr(owner, name, partial(read, name))
    for thread, innermost in innermost_frames().items():
        for frame in walk(innermost):
            if frame.f_code.co_name in names and variables(frame).get("self") is owner:
                on_read(thread)


def existing_owners() -> set[object]:
    """Return the threads, and the futures of the executor calls that are queued or running."""
    owners: set[object] = set(threading.enumerate())
    if imported_module("concurrent.futures.thread") is not None:
        owners.update(awaiting.unfinished_calls())
    return owners
