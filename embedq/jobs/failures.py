"""The exceptions that report a job without a result."""

from __future__ import annotations

from embedq.errors import JobCancelled, JobError, JobFailed
from embedq.message import ErrorInfo


def job_error(name: str, id: str, state: str, reason: str, error: ErrorInfo | None) -> JobError:
    """Return the exception for a job in state "failed" or "cancelled"."""
    label = f"job {name!r} ({id})"
    if state == "cancelled":
        return JobCancelled(f"{label} was cancelled", id=id)
    message = f"{label} failed ({reason.removesuffix(': ')})"
    if error is not None:
        message += f"\n{error.traceback.rstrip()}\n{error.type}: {error.message}"
    return JobFailed(
        message,
        hint=f"fix the cause, then run the job again with `embedq jobs redrive {id}`",
        id=id,
        reason=reason.partition(":")[0],
        error_type=error and error.type,
        traceback=error and error.traceback,
    )
