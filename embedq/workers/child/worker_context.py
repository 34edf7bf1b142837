"""Detect whether the current process is a worker, without importing the worker machinery."""

from __future__ import annotations

import os
import threading
import time
from typing import TYPE_CHECKING, Final

from embedq.support.imports import imported_module

if TYPE_CHECKING:
    from embedq.ipc.client.engine import RemoteEngine

EXIT_STARTUP_FAILED: Final = 70
#: The exit code of a worker whose program opens a broker at import time.
EXIT_UNGUARDED: Final = 72
WORKER_NAME_PREFIX: Final = "embedq-worker-"
UNGUARDED_TEXT: Final = (
    "the program uses its broker at import time, for example to put or enqueue, and every worker "
    'process would repeat that. In a script, move that code under `if __name__ == "__main__":`. '
    "Under a WSGI or ASGI server, move it to a separate module that the server loads and that the "
    "modules with handlers do not import. No workers will be started"
)
#: Seconds that a worker has to exit after the import of the main module has failed.
FAILED_IMPORT_EXIT_S: Final = 5.0
_IMPORT_POLL_S: Final = 0.05


def is_worker() -> bool:
    """Whether this is a worker process, including while it imports the application."""
    multiprocessing = imported_module("multiprocessing.process")
    return multiprocessing is not None and str(multiprocessing.current_process().name).startswith(
        WORKER_NAME_PREFIX
    )


def is_importing_handlers() -> bool:
    """Whether this is a worker process that is importing a module other than the main one."""
    # `multiprocessing` sets the parent process after it has imported the main module.
    return (
        CURRENT_WORKER.backend is None
        and is_worker()
        and imported_module("multiprocessing.process").parent_process() is not None
    )


def exit_if_importing() -> None:
    """Exit if a worker process opens a broker while it imports the application.

    Every worker would repeat the program's puts. The pool reports this once, based on the exit
    code.
    """
    if CURRENT_WORKER.backend is None and is_worker():
        CURRENT_WORKER.failure_code = EXIT_UNGUARDED
        raise SystemExit(EXIT_UNGUARDED)


def _is_importing_main() -> bool:
    return is_worker() and hasattr(
        imported_module("multiprocessing.process").current_process(), "_inheriting"
    )


def _exit_if_main_import_fails() -> None:
    """End a worker that a thread or an atexit function keeps alive after a failed import.

    `multiprocessing` imports the main module before the worker has a channel to its pool, so the
    pool would consider it to be starting forever.
    """
    while _is_importing_main():
        time.sleep(_IMPORT_POLL_S)
    if not CURRENT_WORKER.has_channels.wait(FAILED_IMPORT_EXIT_S):
        os._exit(CURRENT_WORKER.failure_code)


class _WorkerContext:
    """Holds the worker's connection, which its handlers share for their own broker calls."""

    def __init__(self) -> None:
        self.backend: RemoteEngine | None = None
        #: A child that a handler forks has another pid and needs its own connection.
        self.pid = os.getpid()
        #: The queue that this worker consumes.
        self.queue: str | None = None
        #: Set once the pool can see the worker's status.
        self.has_channels = threading.Event()
        self.failure_code = EXIT_STARTUP_FAILED


CURRENT_WORKER: Final = _WorkerContext()

if _is_importing_main():
    threading.Thread(target=_exit_if_main_import_fails, name="embedq-import", daemon=True).start()
