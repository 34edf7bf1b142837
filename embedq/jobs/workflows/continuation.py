"""The call with which `continue_as` starts a job again."""

from __future__ import annotations

from typing import Any

import msgspec

from embedq.broker.settlement.delivery import Delivery
from embedq.errors import InvalidOption, LimitExceeded, short_repr
from embedq.jobs.declaring.job import Job, JobCall
from embedq.jobs.encoding.codec import parse_call
from embedq.jobs.workflows.waits import Continuation


def continuation(delivery: Delivery[Any], running: object, call: object) -> Continuation:
    """Return the new content of the job's message, or raise UsageError."""
    assert isinstance(running, Job)  # noqa: S101
    job = call.job if isinstance(call, JobCall) else None
    if (
        not isinstance(call, JobCall)
        or not isinstance(job, Job)
        or (job.name != running.name and job.function is not running.function)
    ):
        found = short_repr(call) if job is None else f"a call of {job.name!r}"
        raise InvalidOption(
            f"continue_as expects a call of the running job {running.name!r}, got {found}",
            hint='write continue_as(job.call(...)); to start another job, write step("name", '
            "lambda: other.enqueue(...).id)",
            argument="call",
        )
    if options := job.overridden_options():
        raise InvalidOption(
            f"continue_as expects a call without options, got {', '.join(options)}",
            hint="remove using(), because the job keeps its options; to pause, call "
            "embedq.sleep first",
            argument="call",
        )
    # The job can have several names, and the workers of its queue know the current one.
    old = parse_call(delivery.raw)
    identity = {name: getattr(old, name) for name in ("job", "instance", "imported_as", "traits")}
    new = msgspec.structs.replace(parse_call(call.body), call_timeout=old.call_timeout, **identity)
    body = msgspec.json.encode(new)
    if len(body) > (limit := delivery.backend.limits.body_bytes):
        raise LimitExceeded(
            f"the call of continue_as has {len(body)} bytes, which exceeds body_bytes={limit}",
            hint="pass references instead of large arguments",
            limit="body_bytes",
        )
    return Continuation(body, dict(call.options.get("headers") or {}))
