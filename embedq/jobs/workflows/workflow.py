"""Steps that suspend a job: `gather`, `wait_for`, `sleep`, `first` and `continue_as`.

`patched` chooses between the old and the new code of a job that was suspended.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from functools import partial
from itertools import islice
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Generic,
    Literal,
    NamedTuple,
    NoReturn,
    TypeVar,
    cast,
    overload,
)

from embedq.broker.jobs.suspension import Children, WaitRequest
from embedq.clock import parse_duration, to_ms
from embedq.errors import (
    InvalidOption,
    InvalidPayload,
    JobError,
    UsageError,
    invalid_value,
    short_repr,
)
from embedq.jobs.context import CURRENT_JOB, current_job
from embedq.jobs.declaring.job import JobCall
from embedq.jobs.encoding.signals import decode_signal
from embedq.jobs.encoding.values import ValueCodec, type_codec
from embedq.jobs.running.unknown_threads import check_thread
from embedq.jobs.workflows.blocks import mark_tasks, running_loop
from embedq.jobs.workflows.call_digest import calls_differ, digest_calls, digest_to_store
from embedq.jobs.workflows.children import (
    checked_calls,
    child_results,
    stored_children,
    with_former_ids,
)
from embedq.jobs.workflows.concurrency import finish_steps
from embedq.jobs.workflows.continuation import continuation
from embedq.jobs.workflows.mismatches import has_calls
from embedq.jobs.workflows.starts import patch_applies
from embedq.jobs.workflows.waits import CONTINUING, JobSuspended, Waits
from embedq.limits import LIMITS
from embedq.names import check_key
from embedq.policy import Duration
from embedq.storage.read.workflows import WaitRecord
from embedq.workers.hooks.hooks import PreserveError
from embedq.workers.reporting.running_job import job_in

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

R = TypeVar("R")
T = TypeVar("T")

_SIGNALS_MAX: Final = 1_000


class _Wait(NamedTuple, Generic[T]):
    """A wait, and the function that returns or raises its outcome. See `Waits.enter`."""

    request: WaitRequest
    outcome: Callable[[WaitRecord], T]
    children: Callable[[], Children] = Children
    differs: Callable[[str], bool] = has_calls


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
        return_exceptions: Return the `JobFailed`, `JobCancelled` or `InvalidPayload` of a child
            as its result.

    Returns:
        The results in the order of `calls`, decoded by each job's return annotation.

    Raises:
        JobFailed: A child failed, expired or was removed.
        JobCancelled: A child was cancelled, or this job was cancelled with cleanup.
        InvalidPayload: A child succeeded, but its result does not match its return annotation.
        TimeoutError: Some children had not ended after `timeout`.
        LimitExceeded: The calls exceed `gather_children` or `batch_bytes`.
        UsageError: No job is running, or the job has already used this name.
    """
    waits = _current_waits("gather")
    return _enter(waits, _gather(waits, name, calls, timeout, return_exceptions))


def _gather(
    waits: Waits,
    name: str,
    calls: Iterable[JobCall[Any]],
    timeout: Duration | None,
    return_exceptions: bool,  # noqa: FBT001
) -> _Wait[list[Any]]:
    found = checked_calls(waits, name, calls, "gather")

    def outcome(wait: WaitRecord) -> list[Any]:
        if wait.state == "timeout":
            message = f"gather {name!r} timed out before its {wait.total} children had ended"
            raise waits.failure(wait, TimeoutError(message))
        positions = range(len(found))
        return child_results(waits, wait, found, positions, return_exceptions=return_exceptions)

    return _with_calls(waits, name, found, timeout, outcome)


def _with_calls(
    waits: Waits,
    name: str,
    calls: list[JobCall[Any]],
    timeout: Duration | None,
    outcome: Callable[[WaitRecord], T],
    signals: list[str] | None = None,
) -> _Wait[T]:
    bodies = [call.body for call in calls]
    digest = digest_calls(bodies)
    jobs = {call.job.name: call.job for call in calls}
    is_stored = waits.loaded is not None and type(name) is str and name in waits.loaded.waits
    stored = digest if is_stored else digest_to_store(digest, bodies, jobs)
    request = WaitRequest(
        name, "gather", _timeout_ms(timeout), len(calls), stored, signals=signals
    )

    def differs(earlier: str) -> bool:
        forms = with_former_ids(waits, bodies)
        return calls_differ(earlier, digest, bodies, jobs) and all(
            calls_differ(earlier, digest_calls(each), each, jobs) for each in forms
        )

    return _Wait(request, outcome, partial(stored_children, waits, name, calls), differs)


def first(
    name: str,
    *,
    signals: Iterable[str] = (),
    calls: Iterable[JobCall[Any]] = (),
    timeout: Duration | None = None,
) -> tuple[str | int, Any]:
    """Suspend the running job until one of some signals has arrived or one child has ended.

    The other children continue, and the other signals remain available to later waits.

    Args:
        name: Identifies the step within the job.
        signals: The names of signals that the job has not received yet.
        calls: The results of `Job.call`. Every run of the job must pass the same calls.
        timeout: How long to wait. None waits indefinitely.

    Returns:
        The name and the value of the signal, or the index and the result of the call.

    Raises:
        JobFailed: The first child to end has failed, expired or was removed.
        JobCancelled: That child was cancelled, or this job was cancelled with cleanup.
        TimeoutError: Nothing had happened after `timeout`.
        UsageError: No job is running, or the job has already used this name or received one of
            the signals.
    """
    waits = _current_waits("first")
    return _enter(waits, _first(waits, name, signals, calls, timeout))


def _first(
    waits: Waits,
    name: str,
    signals: Iterable[str],
    calls: Iterable[JobCall[Any]],
    timeout: Duration | None,
) -> _Wait[tuple[str | int, Any]]:
    names = _checked_signals(signals)
    found = checked_calls(waits, name, calls, "first")
    if not (names or found):
        raise InvalidOption(
            f"first {name!r} expects at least one signal or call, got none",
            hint='pass signals=["stop"] or calls=[job.call()]; to wait for a time, use sleep',
            argument="signals",
        )

    def outcome(wait: WaitRecord) -> tuple[str | int, Any]:
        if wait.winner is None:
            message = f"first {name!r} timed out before a signal had arrived or a child had ended"
            raise waits.failure(wait, TimeoutError(message))
        if isinstance(key := wait.winner.key, str):
            return key, _signal_value(waits, wait, type_codec(Any))
        return key, child_results(waits, wait, found, range(key, key + 1))[0]

    return _with_calls(waits, name, found, timeout, outcome, names)


def _checked_signals(signals: object) -> list[str]:
    if isinstance(signals, str | bytes) or not isinstance(signals, Iterable):
        raise invalid_value("signals", signals, "a list of names", 'write signals=["stop"]')
    names = [check_key(each, "signal name") for each in islice(signals, _SIGNALS_MAX + 1)]
    if len(names) > _SIGNALS_MAX:
        raise InvalidOption(
            f"first accepts at most {_SIGNALS_MAX} signals",
            hint="send the events as the values of fewer signals",
            argument="signals",
        )
    return names


@overload
def wait_for(name: str, type: type[T], *, timeout: Duration | None = None) -> T: ...
@overload
def wait_for(name: str, type: object = ..., *, timeout: Duration | None = None) -> Any: ...  # noqa: ANN401
def wait_for(name: str, type: object = Any, *, timeout: Duration | None = None) -> Any:
    """Suspend the running job until `JobHandle.signal` sends it the signal `name`.

    If the signal has already arrived, the job continues without a suspension.

    Args:
        name: The name of the signal, which also identifies the step within the job.
        type: The type to decode the value to. By default, a value from `JobHandle.signal` has its
            standard types, and any other is plain JSON.
        timeout: How long to wait. None waits indefinitely.

    Returns:
        The value of the signal.

    Raises:
        TimeoutError: The signal had not arrived after `timeout`.
        InvalidPayload: The value does not match `type`. If an earlier run has accepted the value,
            the job fails with this error and cannot catch it.
        UsageError: No job is running, or the job has already used this name.
    """
    waits = _current_waits("wait_for")
    return _enter(waits, _wait_for(waits, name, type, timeout))


def _wait_for(waits: Waits, name: str, kind: object, timeout: Duration | None) -> _Wait[object]:
    def outcome(wait: WaitRecord) -> object:
        if wait.state == "timeout":
            error = TimeoutError(f"signal {name!r} did not arrive before the timeout")
            raise waits.failure(wait, error)
        value = _signal_value(waits, wait, codec)
        waits.journal.save_decoded(name)
        return value

    request, codec = WaitRequest(name, "signal", _timeout_ms(timeout)), type_codec(kind)
    return _Wait(request, outcome)


def _signal_value(waits: Waits, wait: WaitRecord, codec: ValueCodec) -> object:
    try:
        return decode_signal(codec, wait.value or b"", f"signal {wait.signal!r}")
    except InvalidPayload as error:
        error.hint = (
            "send a valid signal to the failed job with replace=True, --replace or ?replace=true, "
            "then redrive it"
        )
        if wait.value is None:  # it is damaged
            waits.refuse(error)
        if waits.journal.has_decoded(wait.name):
            error.hint = (
                "an earlier run of this job accepted the signal; make the type in wait_for accept "
                "it again, for example with a default for a new field; then redrive the job"
            )
            waits.refuse(error)
        waits.failure(wait, error)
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
    context = job_in(CURRENT_JOB)
    waits = None if context is None else context.used_waits
    if waits is None or not waits.replay_sleep(name):
        waits = _current_waits("sleep")
        _enter(waits, _Wait(_sleep_request(name, duration, until), _sleep_outcome))


def _sleep_outcome(_wait: WaitRecord) -> None:
    """Return nothing, because a sleep has no result."""


def _sleep_request(name: str, duration: Duration | None, until: datetime | None) -> WaitRequest:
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
    return WaitRequest(name, "sleep", until=max(0, to_ms(until.timestamp())))


def continue_as(call: JobCall[Any]) -> NoReturn:
    """End this run, and start the job again with other arguments and an empty journal.

    The job keeps its id, its parent, its options and the signals that it has not read. The steps
    and waits in its `finally` blocks run first.

    Args:
        call: The result of `Job.call` for the running job, without options from `Job.using`.

    Raises:
        JobCancelled: The job was cancelled with cleanup.
        UsageError: No job is running, or `call` is not a plain call of the running job.
    """
    waits = _current_waits("continue_as")
    CONTINUING.set(waits.key)
    task = current_job().task
    loop = running_loop() if task is None else task.get_loop()
    _run(waits, partial(_continue_as, waits, call, loop, is_main=task is None))


def _continue_as(
    waits: Waits, call: JobCall[Any], loop: AbstractEventLoop | None, *, is_main: bool
) -> NoReturn:
    waits.check_active()
    try:
        ending = continuation(waits.delivery, current_job().job, call)
    except UsageError as error:
        waits.permanent(error)
        raise
    journal = waits.journal
    journal.wait_count += 1
    if journal.state.cleanup == "continuation" and waits.cancellation is None:
        raise waits.cancelled()
    if journal.is_cleanup_requested():  # the cancellation replays this call
        waits.end_run(ending)
    mark_tasks(waits.key, loop)
    if not is_main:  # the job's own task might never receive the exception
        waits.is_continued_elsewhere = True
        waits.end_run(ending)
    waits.continuation = waits.continuation or ending
    waits.unwinding = JobSuspended()
    raise waits.unwinding


def patched(name: str) -> bool:
    """Return whether the running job takes the new branch of a change to its code.

    The answer is stored, so every run of the job gets the same one. An async job calls this
    function too, without `await`. Outside a job, it returns True.

    Args:
        name: Identifies the change within the job. It can equal the name of a step.

    Returns:
        False if the job had passed this point under other code, and True otherwise.
    """
    check_key(name, "patch name")
    if (context := current_job()).id is None:
        check_thread(f"the answer of patched({name!r})")
        return True
    return patch_applies(context.waits, name)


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
    return await _aenter(_gather(waits, name, calls, timeout, return_exceptions))


async def afirst(
    name: str,
    *,
    signals: Iterable[str] = (),
    calls: Iterable[JobCall[Any]] = (),
    timeout: Duration | None = None,
) -> tuple[str | int, Any]:
    """Async variant of `first`."""
    return await _aenter(_first(_current_waits("first"), name, signals, calls, timeout))


@overload
async def await_for(name: str, type: type[T], *, timeout: Duration | None = None) -> T: ...
@overload
async def await_for(name: str, type: object = ..., *, timeout: Duration | None = None) -> Any: ...  # noqa: ANN401
async def await_for(name: str, type: object = Any, *, timeout: Duration | None = None) -> Any:
    """Async variant of `wait_for`."""
    return await _aenter(_wait_for(_current_waits("wait_for"), name, type, timeout))


async def asleep(
    name: str, duration: Duration | None = None, *, until: datetime | None = None
) -> None:
    """Async variant of `sleep`."""
    waits = _current_waits("sleep")
    if not (current_job().is_main_task() and waits.replay_sleep(name)):
        await _aenter(_Wait(_sleep_request(name, duration, until), _sleep_outcome))


async def acontinue_as(call: JobCall[Any]) -> NoReturn:
    """Async variant of `continue_as`."""
    waits, scheduler = _current_waits("continue_as"), current_job().scheduler()
    is_main = current_job().task is None or current_job().is_main_task()
    CONTINUING.set(waits.key)
    async with PreserveError(scheduler.operation("")):
        await scheduler.call(partial(_continue_as, waits, call, running_loop(), is_main=is_main))


def _enter(waits: Waits, wait: _Wait[T]) -> T:
    def enter() -> T:
        if (start := waits.start(wait.request)).needs_check:
            start.check()
        return wait.outcome(waits.enter(wait.request, wait.children, wait.differs))

    return _run(waits, enter)


async def _aenter(wait: _Wait[T]) -> T:
    scheduler = current_job().scheduler()
    async with PreserveError(scheduler.operation(str(wait.request.name))):
        if (start := current_job().waits.start(wait.request)).needs_check:
            await scheduler.check_start(start)
        return await scheduler.enter(wait.request, wait.children, wait.differs, wait.outcome)


def _run(waits: Waits, wait: Callable[[], T]) -> T:
    """Call `wait`. If it suspends the job, let the concurrent steps finish first."""
    try:
        return wait()
    except JobSuspended:
        finish_steps(waits.running)
        raise


def _current_waits(function: str) -> Waits:
    context = job_in(CURRENT_JOB)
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
        expected = f"at most {LIMITS.delay_max_s / 86_400:g} days"
        raise invalid_value(argument, duration, expected, "use several waits, or no timeout")
    return to_ms(seconds)
