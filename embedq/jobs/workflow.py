"""Steps that suspend a job: `gather`, `wait_for`, `sleep` and `continue_as`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from functools import partial
from itertools import islice
from typing import Any, Literal, NoReturn, TypeVar, cast, overload

import msgspec

from embedq.broker.features import Feature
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
from embedq.jobs.call_digest import calls_differ, digest_calls
from embedq.jobs.concurrency import afinish_steps, call_in_thread, finish_steps
from embedq.jobs.context import CURRENT_JOB, current_job
from embedq.jobs.continuation import continuation
from embedq.jobs.failures import job_error, redrive_command
from embedq.jobs.handle import JobHandle
from embedq.jobs.values import ValueCodec, type_codec
from embedq.jobs.waits import JobSuspended, Waits
from embedq.limits import LIMITS
from embedq.names import check_key
from embedq.policy import Duration
from embedq.storage.read.workflows import ChildFailure, ChildPage, WaitRecord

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
        JobCancelled: A child was cancelled, or this job was cancelled with cleanup.
        TimeoutError: Some children had not ended after `timeout`.
        LimitExceeded: The calls exceed `gather_children` or `batch_bytes`.
        UsageError: No job is running, the job has already used this name, or the calls differ
            from those of an earlier run.
    """
    waits = _current_waits("gather")
    found = _checked_calls(waits, calls)
    return _run(waits, partial(_gather, waits, name, found, timeout, return_exceptions))


def _gather(
    waits: Waits,
    name: str,
    calls: list[JobCall[Any]],
    timeout: Duration | None,
    return_exceptions: bool,  # noqa: FBT001
) -> list[Any]:
    bodies = [call.body for call in calls]
    request = WaitRequest(name, "gather", _timeout_ms(timeout), len(calls), digest_calls(bodies))
    jobs = {call.job.name: call.job for call in calls}
    differs = partial(calls_differ, current=request.digest, bodies=bodies, jobs=jobs)
    wait = waits.enter(request, lambda: _children(waits, name, calls), differs)
    if wait.state == "timeout":
        message = f"gather {name!r} timed out before its {wait.total} children had ended"
        raise _failure(waits, wait, TimeoutError(message))
    try:
        return _results(waits, wait, calls, return_exceptions=return_exceptions)
    except (JobError, InvalidPayload) as error:
        _failure(waits, wait, error)
        raise


def _failure(waits: Waits, wait: WaitRecord, error: Exception) -> Exception:
    """Record that `error` is the outcome of a wait, and return it."""
    waits.journal.note_failure(error, "gather" if wait.kind == "gather" else "signal", wait.name)
    return waits.permanent(error)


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
    waits = _current_waits("wait_for")
    request = WaitRequest(name, "signal", _timeout_ms(timeout))
    return _run(waits, partial(_wait_for, waits, request, type_codec(type)))


def _wait_for(waits: Waits, request: WaitRequest, codec: ValueCodec) -> object:
    name, wait = request.name, waits.enter(request)
    if wait.state == "timeout":
        error = TimeoutError(f"signal {name!r} did not arrive before the timeout")
        raise _failure(waits, wait, error)
    try:
        return codec.decode(wait.value or b"", f"signal {name!r}")
    except InvalidPayload as error:
        error.hint = "send a valid signal to the failed job, then redrive it"
        _failure(waits, wait, error)
        raise


def sleep(name: str, duration: Duration | None = None, *, until: datetime | None = None) -> None:
    """Suspend the running job for a duration, measured from the first call, or until a time.

    Args:
        name: Identifies the step within the job.
        duration: Seconds, a `timedelta`, or a string such as "1h". A negative number or
            `timedelta` counts as zero.
        until: A timezone-aware `datetime`, instead of `duration`. It can be in the past.

    Raises:
        UsageError: No job is running, or the job has already used this name.
    """
    context = CURRENT_JOB.get()
    waits = None if context is None else context.used_waits
    if waits is None or not waits.replay_sleep(name):
        waits = _current_waits("sleep")
        _run(waits, partial(waits.enter, _sleep_request(waits, name, duration, until)))


def _sleep_request(
    waits: Waits, name: str, duration: Duration | None, until: datetime | None
) -> WaitRequest:
    if isinstance(cast("object", duration), datetime):
        raise InvalidOption(
            "sleep expects a duration, got a datetime",
            hint='pass it as a keyword: sleep("name", until=renews_at)',
            argument="duration",
        )
    if duration is not None and until is None:
        return WaitRequest(name, "sleep", _duration_ms(duration, "duration"))
    if (duration is None) == (until is None):
        raise InvalidOption(
            f"sleep expects either a duration or until=, got {'both' if until else 'neither'}",
            hint='write sleep("name", "1h") or sleep("name", until=renews_at)',
            argument="duration",
        )
    if not isinstance(until, datetime) or until.utcoffset() is None:
        found = "one without a time zone" if isinstance(until, datetime) else short_repr(until)
        raise InvalidOption(
            f"until must be a timezone-aware datetime, got {found}",
            hint="for example, datetime(2030, 1, 1, tzinfo=UTC)",
            argument="until",
        )
    deadline = max(0, to_ms(until.timestamp()))
    remaining = max(0, deadline - waits.delivery.backend.now_ms())  # for a host of release 0.3.0
    return WaitRequest(name, "sleep", remaining, until=deadline)


def continue_as(call: JobCall[Any]) -> NoReturn:
    """End this run, and start the job again with other arguments and an empty journal.

    The job keeps its id, its parent, its options and the signals that it has not read.

    Args:
        call: The result of `Job.call` for the running job, without options from `Job.using`.

    Raises:
        JobCancelled: The job was cancelled with cleanup.
        UnsupportedOption: The host runs an older version of embedq.
        UsageError: No job is running, or `call` is not a plain call of the running job.
    """
    waits = _current_waits("continue_as")
    _run(waits, partial(_continue_as, waits, call))


def _continue_as(waits: Waits, call: JobCall[Any]) -> NoReturn:
    waits.check_active()
    waits.delivery.backend.require(Feature.JOURNAL)
    try:
        ending = continuation(waits.delivery, current_job().job, call)
    except UsageError as error:
        waits.permanent(error)
        raise
    journal = waits.journal
    journal.wait_count += 1
    if journal.state.cleanup == "continuation" and waits.cancellation is None:
        raise waits.cancelled()
    waits.end_run(ending)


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
    waits = _current_waits("gather")
    found = _checked_calls(waits, calls)  # a generator of the application needs its own thread
    wait = partial(_gather, waits, name, found, timeout, return_exceptions)
    return await _arun(waits, wait, name, is_gather=True)


@overload
async def await_for(name: str, type: type[T], *, timeout: Duration | None = None) -> T: ...
@overload
async def await_for(name: str, type: object = ..., *, timeout: Duration | None = None) -> Any: ...  # noqa: ANN401
async def await_for(name: str, type: object = Any, *, timeout: Duration | None = None) -> Any:
    """Async variant of `wait_for`."""
    waits = _current_waits("wait_for")
    request = WaitRequest(name, "signal", _timeout_ms(timeout))
    with _timed_from_now(waits, request):
        return await _arun(waits, partial(_wait_for, waits, request, type_codec(type)), name)


async def asleep(
    name: str, duration: Duration | None = None, *, until: datetime | None = None
) -> None:
    """Async variant of `sleep`."""
    waits = _current_waits("sleep")
    if _race_error(name) or not waits.replay_sleep(name):
        request = _sleep_request(waits, name, duration, until)
        with _timed_from_now(waits, request):
            await _arun(waits, partial(waits.enter, request), name)


async def acontinue_as(call: JobCall[Any]) -> NoReturn:
    """Async variant of `continue_as`."""
    waits = _current_waits("continue_as")
    await _arun(waits, partial(_continue_as, waits, call), "continue_as")


@contextmanager
def _timed_from_now(waits: Waits, request: WaitRequest) -> Iterator[None]:
    """Have the time of a wait start even if another task's wait suspends the job."""
    waits.begun[check_key(request.name, "step name")] = request
    try:
        yield
    finally:
        if waits.ending is None:
            waits.begun.pop(request.name, None)


def _run(waits: Waits, wait: Callable[[], T]) -> T:
    """Call `wait`. If it suspends the job, let the concurrent steps finish first."""
    try:
        return wait()
    except JobSuspended:
        finish_steps(waits.running)
        raise


async def _arun(waits: Waits, wait: Callable[[], T], name: str, *, is_gather: bool = False) -> T:
    """Async variant of `_run`."""
    try:
        if error := _race_error(name, is_gather=is_gather):
            waits.refuse(error)
        async with waits.overlaps.awaiting(name):
            return await call_in_thread(wait)
    except JobSuspended:
        await afinish_steps(waits.running)
        raise


def _race_error(name: str, *, is_gather: bool = False) -> UsageError | None:
    from embedq.jobs.races import racing_function  # noqa: PLC0415  # it imports asyncio

    if function := racing_function(current_job().task, is_gather=is_gather):
        return UsageError(
            f"{function} cannot tell whether the wait {name!r} ends before another task, because "
            "a suspended job has only one open wait",
            hint='to limit a wait, pass timeout=, as in await_for("approved", timeout="1d"), and '
            "catch TimeoutError; if only the first of several events matters, send them as values "
            "of one signal, which discards the later ones; to wait for all, use asyncio.gather",
        )
    return None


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
        loaded = None if start else waits.journal.child_results.get(wait.id)
        page = ChildPage(loaded, {}) if loaded else backend.admin.job_child_results(wait.id, start)
        for index, data in enumerate(page.results):
            job = calls[start + index].job
            if index not in page.failed:
                codec, what = decoders[id(job)]
                values.append(codec.decode(data, what))
                continue
            failure = msgspec.json.decode(data, type=ChildFailure)
            id_ = backend.ids.encode(failure.first_seq or page.failed[index])
            error = job_error(
                job.name, id_, failure.state, failure.reason, failure.error, backend.path
            )
            if isinstance(error, JobFailed):
                error.hint = (
                    f"{wait.failed} of {wait.total} calls of gather {wait.name!r} did not "
                    "succeed; if the parent has failed too, fix the cause, then repeat them with "
                    f"{redrive_command(waits.delivery.id, backend.path)}"
                )
            if not return_exceptions:
                raise error
            waits.journal.note_failure(error, "returned", wait.name)
            values.append(error)
    return values
