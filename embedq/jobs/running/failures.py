"""The exceptions that report a job without a result."""

from __future__ import annotations

from embedq.access.location import locate
from embedq.errors import JobCancelled, JobError, JobFailed
from embedq.message import ErrorInfo
from embedq.platform.shell import quote

#: A parent job stores only the start of a long message, so the error then precedes its traceback.
_LONG_TRACEBACK = 1500


def redrive_command(id: str, path: str) -> str:
    """Return the command that redrives a job of the database at `path`, in backticks."""
    if locate(path).is_memory:  # No other process can open it.
        return f"`broker.jobs.redrive([{id!r}])`"
    return f"`embedq jobs redrive {id} --db {quote(path)}`"


def job_error(
    name: str, id: str, state: str, reason: str, error: ErrorInfo | None, path: str
) -> JobError:
    """Return the exception for a job in state "failed" or "cancelled" in the database `path`."""
    label = f"job {name!r} ({id})"
    if state == "cancelled":
        return JobCancelled(f"{label} was cancelled", id=id)
    message = f"{label} failed ({reason.removesuffix(': ')})"
    if error is not None:
        if len(error.traceback) > _LONG_TRACEBACK:
            first_line = error.message.partition("\n")[0]
            message += f"\n{error.type}: {first_line[:200]}"
        message += f"\n{error.traceback.rstrip()}\n{error.type}: {error.message}"
    return JobFailed(
        message,
        hint=f"fix the cause, then run the job again with {redrive_command(id, path)}",
        id=id,
        reason=reason.partition(":")[0],
        error_type=error and error.type,
        traceback=error and error.traceback,
    )
