"""Steps that suspend a job: `gather`, `wait_for` and `sleep`."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta
from itertools import islice
from typing import Any, Literal, TypeVar, overload

import msgspec

from embedq.broker.jobs.suspension import Children, WaitRequest, check_child_count
from embedq.clock import parse_duration, to_ms
from embedq.errors import (
    InvalidOption,
    InvalidPayload,
    JobError,
    JobFailed,
    LimitExceeded,
    UsageError,
    short_repr,
)
from embedq.jobs.call import JobCall, Producer
from embedq.jobs.call_digest import digest_calls
from embedq.jobs.context import CURRENT_JOB
from embedq.jobs.failures import job_error
from embedq.jobs.handle import JobHandle
from embedq.jobs.values import ValueCodec, type_codec
from embedq.jobs.waits import Waits
from embedq.limits import LIMITS
from embedq.policy import Duration
from embedq.storage.read.workflows import ChildFailure, WaitRecord

R = TypeVar("R")
T = TypeVar("T")


@overload
def gather(
    name: str,
    calls: Iterable[JobCall[R]],
    *,
    timeout: Duration | None = None,
    return_exceptions: Literal[False] = False,
) -> list[R]: ...
@overload
def gather(
    name: str,
    calls: Iterable[JobCall[R]],
    *,
    timeout: Duration | None = None,
    return_exceptions: bool,
) -> list[R | JobError]: ...
def gather(
    name: str,
    calls: Iterable[JobCall[Any]],
    *,
    timeout: Duration | None = None,
    return_exceptions: bool = False,
) -> list[Any]:
    """Enqueue child jobs, and suspend the running job until all of them have ended.

    The job then runs again from the top, and this call returns the stored results.

    Args:
        name: Identifies the step within the job.
        calls: The results of `Job.call`. Every run of the job must pass the same calls.
        timeout: How long to wait. The children continue after a timeout.
        return_exceptions: Return the `JobFailed` or `JobCancelled` of a child as its result.

    Returns:
        The results in the order of `calls`, decoded by each job's return annotation.

    Raises:
        JobFailed: A child failed, expired or was removed.
        JobCancelled: A child was cancelled.
        TimeoutError: Some children had not ended after `timeout`.
        LimitExceeded: The calls exceed `gather_children` or `batch_bytes`.
        UsageError: No job is running, the job has already used this name, or the calls differ
            from those of an earlier run.
    """
    waits = _current_waits("gather")
    found = _checked_calls(waits, calls)
    digest = digest_calls(call.body for call in found)
    request = WaitRequest(name, "gather", _timeout_ms(timeout), len(found), digest)
    wait = waits.enter(request, lambda: _children(waits, name, found))
    if wait.state == "timeout":
        message = f"gather {name!r} timed out before its {wait.total} children had ended"
        raise waits.permanent(TimeoutError(message))
    try:
        return _results(waits, wait, found, return_exceptions=return_exceptions)
    except (JobError, InvalidPayload) as error:
        waits.permanent(error)
        raise


@overload
def wait_for(name: str, type: type[T], *, timeout: Duration | None = None) -> T: ...
@overload
def wait_for(name: str, type: object = ..., *, timeout: Duration | None = None) -> Any: ...  # noqa: ANN401
def wait_for(name: str, type: object = Any, *, timeout: Duration | None = None) -> Any:
    """Suspend the running job until `JobHandle.signal` sends it the signal `name`.

    If the signal has already arrived, the job continues without a suspension.

    Args:
        name: The name of the signal, which also identifies the step within the job.
        type: The type to decode the value to. By default, it is a plain JSON value.
        timeout: How long to wait. None waits indefinitely.

    Returns:
        The value of the signal.

    Raises:
        TimeoutError: The signal had not arrived after `timeout`.
        InvalidPayload: The value does not match `type`.
        UsageError: No job is running, or the job has already used this name.
    """
    waits, codec = _current_waits("wait_for"), type_codec(type)
    wait = waits.enter(WaitRequest(name, "signal", _timeout_ms(timeout)))
    if wait.state == "timeout":
        raise waits.permanent(TimeoutError(f"signal {name!r} did not arrive before the timeout"))
    try:
        return codec.decode(wait.value or b"", f"signal {name!r}")
    except InvalidPayload as error:
        error.hint = "send a valid signal to the failed job, then redrive it"
        waits.permanent(error)
        raise


def sleep(name: str, duration: Duration) -> None:
    """Suspend the running job for a time, which is measured from the first call.

    Args:
        name: Identifies the step within the job.
        duration: Seconds, a `timedelta`, or a string such as "1h". A negative number or
            `timedelta` counts as zero.

    Raises:
        UsageError: No job is running, or the job has already used this name.
    """
    waits = _current_waits("sleep")
    waits.enter(WaitRequest(name, "sleep", _duration_ms(duration, "duration")))


@overload
async def agather(
    name: str,
    calls: Iterable[JobCall[R]],
    *,
    timeout: Duration | None = None,
    return_exceptions: Literal[False] = False,
) -> list[R]: ...
@overload
async def agather(
    name: str,
    calls: Iterable[JobCall[R]],
    *,
    timeout: Duration | None = None,
    return_exceptions: bool,
) -> list[R | JobError]: ...
async def agather(
    name: str,
    calls: Iterable[JobCall[Any]],
    *,
    timeout: Duration | None = None,
    return_exceptions: bool = False,
) -> list[Any]:
    """Async variant of `gather`."""
    import asyncio  # noqa: PLC0415  # lazy import

    # A generator of the application must run on its own thread.
    found = _checked_calls(_current_waits("gather"), calls)
    return await asyncio.to_thread(
        lambda: gather(name, found, timeout=timeout, return_exceptions=return_exceptions)
    )


@overload
async def await_for(name: str, type: type[T], *, timeout: Duration | None = None) -> T: ...
@overload
async def await_for(name: str, type: object = ..., *, timeout: Duration | None = None) -> Any: ...  # noqa: ANN401
async def await_for(name: str, type: object = Any, *, timeout: Duration | None = None) -> Any:
    """Async variant of `wait_for`."""
    import asyncio  # noqa: PLC0415  # lazy import

    return await asyncio.to_thread(lambda: wait_for(name, type, timeout=timeout))


async def asleep(name: str, duration: Duration) -> None:
    """Async variant of `sleep`."""
    import asyncio  # noqa: PLC0415  # lazy import

    await asyncio.to_thread(sleep, name, duration)


def _current_waits(function: str) -> Waits:
    context = CURRENT_JOB.get()
    if context is None:
        raise UsageError(
            f"embedq.{function}() suspends the running job, but this thread is not running a job",
            hint="wait in the job's own thread, and enqueue the job instead of calling it; "
            "in a test, use embedq.testing.Sandbox",
        )
    return context.waits


def _timeout_ms(timeout: Duration | None) -> int | None:
    return None if timeout is None else _duration_ms(timeout, "timeout")


def _duration_ms(duration: Duration, argument: str) -> int:
    # The time remaining until a date is negative in the runs after that date.
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if isinstance(seconds, int | float) and seconds < 0:
        return 0
    seconds = parse_duration(duration, argument)
    if seconds > LIMITS.delay_max_s:
        raise InvalidOption(
            f"{argument} must be at most {LIMITS.delay_max_s / 86_400:g} days, "
            f"got {short_repr(duration)}",
            hint="use several waits, or no timeout",
            argument=argument,
        )
    return to_ms(seconds)


def _checked_calls(waits: Waits, calls: object) -> list[JobCall[Any]]:
    limits = waits.delivery.backend.limits
    found: list[Any] = [calls]
    if isinstance(calls, Iterable):
        found = list(islice(calls, limits.gather_children + 1))
    if not isinstance(calls, Iterable) or set(map(type, found)) - {JobCall}:
        wrong = next((each for each in found if type(each) is not JobCall), calls)
        if isinstance(wrong, JobHandle):
            mistake = InvalidOption(
                "gather expects job calls, got the handle of a job that is already enqueued",
                hint="replace job.enqueue(...) with job.call(...)",
                argument="calls",
            )
            raise waits.permanent(mistake)  # each retry would enqueue the jobs again
        raise InvalidOption(
            f"gather expects an iterable of job calls, got {short_repr(wrong)}",
            hint='write gather("name", [load.call(day) for day in days])',
            argument="calls",
        )
    if any(call.job.transaction for call in found):
        raise InvalidOption(
            "gather stores its calls together with the parent's state, not in a transaction",
            hint="remove transaction= from using()",
            argument="calls",
        )
    try:
        check_child_count(len(found), limits)
    except LimitExceeded as error:
        waits.permanent(error)
        raise
    return found


def _children(waits: Waits, name: str, calls: list[JobCall[Any]]) -> Children:
    """Return the calls in the form in which the host stores them."""
    backend = waits.delivery.backend
    indexes: dict[tuple[int, int], int] = {}
    by_queue: dict[tuple[Producer, str], list[JobCall[Any]]] = {}
    for call in {(id(call.job), id(call.options)): call for call in calls}.values():
        by_queue.setdefault((call.job.producer, call.job.queue), []).append(call)
    children = Children(bodies=[call.body for call in calls])
    for (producer, queue), examples in by_queue.items():
        drafts = producer.child_drafts(backend, queue, [call.options for call in examples])
        for call, draft in zip(examples, drafts, strict=True):
            indexes[id(call.job), id(call.options)] = len(children.templates)
            children.templates.append((queue, draft))
    children.template_of.extend([indexes[id(call.job), id(call.options)] for call in calls])
    limit = backend.limits.batch_bytes
    if sum(map(len, children.bodies)) > limit or len(msgspec.msgpack.encode(children)) > limit:
        error = LimitExceeded(
            f"the calls of gather {name!r} exceed batch_bytes={limit}",
            hint="pass references instead of large arguments, or use several gathers",
            limit="batch_bytes",
        )
        raise waits.permanent(error)
    return children


def _results(
    waits: Waits, wait: WaitRecord, calls: list[JobCall[Any]], *, return_exceptions: bool
) -> list[Any]:
    backend = waits.delivery.backend
    decoders: dict[int, tuple[ValueCodec, str]] = {}
    for job in {id(call.job): call.job for call in calls}.values():
        what = f"the result of job {job.name!r} in gather {wait.name!r}"
        decoders[id(job)] = (job.result_codec, what)
    values: list[Any] = []
    while (start := len(values)) < len(calls):
        page = backend.admin.job_child_results(wait.id, start)
        for index, data in enumerate(page.results):
            job = calls[start + index].job
            if index not in page.failed:
                codec, what = decoders[id(job)]
                values.append(codec.decode(data, what))
                continue
            failure = msgspec.json.decode(data, type=ChildFailure)
            id_ = backend.ids.encode(page.failed[index])
            error = job_error(job.name, id_, failure.state, failure.reason, failure.error)
            if isinstance(error, JobFailed):
                error.hint = (
                    f"{wait.failed} of {wait.total} calls of gather {wait.name!r} did not "
                    "succeed; if the parent has failed too, fix the cause, then repeat them with "
                    f"`embedq jobs redrive {waits.delivery.id}`"
                )
            if not return_exceptions:
                raise error
            values.append(error)
    return values
