"""The job that a message calls and the timeout of that call, for both the host and the workers."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from embedq.limits import LIMITS

#: The `call_timeout` of a call that has the timeout of its job.
JOB_TIMEOUT: Final = msgspec.Raw()


class _NamedCall(msgspec.Struct, gc=False):
    job: str
    call_timeout: msgspec.Raw = JOB_TIMEOUT


parse_named_call = msgspec.json.Decoder(_NamedCall).decode
_Seconds = Annotated[float, msgspec.Meta(gt=0, le=LIMITS.delay_max_s)]


def job_name(body: bytes) -> str:
    """Return the job name in a message body, or "" if the body is not a call."""
    try:
        return parse_named_call(body).job
    except (ValueError, TypeError, RecursionError):
        return ""


def call_timeout(body: bytes, default: float | None) -> float | None:
    """Return the timeout from `Job.using`, or `default` unless the call has a valid one."""
    try:
        stored = parse_named_call(body).call_timeout
        seconds: float | None = msgspec.json.decode(stored, type=_Seconds | None)
    except (ValueError, TypeError, RecursionError):
        return default
    return seconds
