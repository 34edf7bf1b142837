"""Exit codes, their mapping from errors, and orderly exit on SIGTERM."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from types import FrameType
from typing import Final

from embedq import errors


class Exit(IntEnum):
    """The exit codes of the command line."""

    OK = 0
    NOT_FOUND = 1
    USAGE = 2
    IN_USE = 3
    STORE = 4
    DAMAGE = 5
    FOREIGN = 6
    IO = 7
    INTERNAL_ERROR = 8
    INTERRUPTED = 130
    PIPE = 141
    TERMINATED = 143


MEANINGS: Final[dict[Exit, str]] = {
    Exit.OK: "success",
    Exit.NOT_FOUND: (
        "no message is ready, or the queue, group, message, job, schedule or quota was not found"
    ),
    Exit.USAGE: "invalid option, name, body or path",
    Exit.IN_USE: "the database is held by a process that does not accept connections",
    Exit.STORE: (
        "the operation failed: disk or queue full, database locked, unreachable, failed or in "
        "an unsafe location, listener address unavailable, or job or Spark error"
    ),
    Exit.DAMAGE: "the database is corrupt",
    Exit.FOREIGN: "not an embedq database, or created by a newer version",
    Exit.IO: "cannot read or write a file or standard output",
    Exit.INTERNAL_ERROR: "internal error; set EMBEDQ_DEBUG=1 for a traceback",
    Exit.INTERRUPTED: "interrupted by Ctrl-C, or confirmation declined",
    Exit.PIPE: "standard output was closed by its reader (broken pipe)",
    Exit.TERMINATED: "terminated by SIGTERM",
}

#: The first matching error class determines the exit code.
ROWS: Final[tuple[tuple[type[errors.EmbedqError], Exit], ...]] = (
    (errors.Empty, Exit.NOT_FOUND),
    (errors.QueueNotFound, Exit.NOT_FOUND),
    (errors.GroupNotFound, Exit.NOT_FOUND),
    (errors.UnknownMessage, Exit.NOT_FOUND),
    (errors.JobNotFound, Exit.NOT_FOUND),
    (errors.ScheduleNotFound, Exit.NOT_FOUND),
    (errors.StreamNotFound, Exit.NOT_FOUND),
    (errors.QuotaNotFound, Exit.NOT_FOUND),
    (errors.UsageError, Exit.USAGE),
    (errors.ListenFailed, Exit.STORE),
    (errors.NetworkError, Exit.USAGE),
    (errors.StoreInUse, Exit.IN_USE),
    (errors.StoreCorrupt, Exit.DAMAGE),
    (errors.SchemaMissing, Exit.DAMAGE),
    (errors.NotAnEmbedqFile, Exit.FOREIGN),
    (errors.SchemaTooNew, Exit.FOREIGN),
    (errors.StorageError, Exit.STORE),
    (errors.QueueError, Exit.STORE),
    (errors.DeliveryError, Exit.STORE),
    (errors.JobError, Exit.STORE),
    (errors.OutboxError, Exit.STORE),
    (errors.SparkFailed, Exit.STORE),
)


def exit_code(error: errors.EmbedqError) -> Exit:
    """Return the exit code for an error."""
    return next((code for kind, code in ROWS if isinstance(error, kind)), Exit.INTERNAL_ERROR)


def _stop(_number: int, _frame: FrameType | None) -> None:
    raise SystemExit(Exit.TERMINATED)


@contextmanager
def stop_at_sigterm() -> Iterator[None]:
    """Turn SIGTERM into SystemExit within the block, so that deliveries are released.

    If the signal killed the process, each of its deliveries would be counted as a crash.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGTERM, _stop)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def restore_sigterm() -> None:
    """Undo `stop_at_sigterm`, so that a running broker can drain and exit with code 0."""
    if signal.getsignal(signal.SIGTERM) is _stop:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
