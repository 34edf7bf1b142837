"""Identification of the job that a message calls, for both the host and the workers."""

from __future__ import annotations

import msgspec


class _NamedCall(msgspec.Struct, gc=False):
    job: str


_decode = msgspec.json.Decoder(_NamedCall).decode


def job_name(body: bytes) -> str:
    """Return the job name in a message body, or "" if the body is not a call."""
    try:
        return _decode(body).job
    except (ValueError, TypeError, RecursionError):
        return ""
