"""Detect whether the current process is a worker, without importing the worker machinery."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from embedq.ipc.client.engine import RemoteEngine

#: The exit code of a worker whose program opens a broker at import time.
EXIT_UNGUARDED: Final = 72
WORKER_NAME_PREFIX: Final = "embedq-worker-"


def is_worker() -> bool:
    """Whether this is a worker process, including while it imports the application."""
    multiprocessing = sys.modules.get("multiprocessing.process")
    return multiprocessing is not None and str(multiprocessing.current_process().name).startswith(
        WORKER_NAME_PREFIX
    )


def is_importing_handlers() -> bool:
    """Whether this is a worker process that is importing a module other than the main one."""
    # `multiprocessing` sets the parent process after it has imported the main module.
    return (
        CURRENT_WORKER.backend is None
        and is_worker()
        and sys.modules["multiprocessing.process"].parent_process() is not None
    )


def exit_if_importing() -> None:
    """Exit if a worker process opens a broker while it imports the application.

    Every worker would repeat the program's puts. The pool reports this once, based on the exit
    code.
    """
    if CURRENT_WORKER.backend is None and is_worker():
        raise SystemExit(EXIT_UNGUARDED)


class _WorkerContext:
    """Holds the worker's connection, which its handlers share for their own broker calls."""

    def __init__(self) -> None:
        self.backend: RemoteEngine | None = None
        #: A child that a handler forks has another pid and needs its own connection.
        self.pid = os.getpid()
        #: The queue that this worker consumes.
        self.queue: str | None = None


CURRENT_WORKER: Final = _WorkerContext()
