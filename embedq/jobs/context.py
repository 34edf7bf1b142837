"""What a running job can use: `current_job`, progress reports and resumable steps."""

from __future__ import annotations

import inspect
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import datetime
from functools import partial
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, TypeVar, cast, runtime_checkable

from embedq.broker.jobs.schedules import TICK_HEADER
from embedq.broker.puts.encoding import truncate_text
from embedq.broker.settlement.delivery import CancelToken, Delivery
from embedq.clock import SystemClock
from embedq.envelope.ids import OUTBOX_ID_HEADER, MessageIds
from embedq.errors import (
    EmbedqError,
    InvalidOption,
    StaleLease,
    invalid_value,
    short_repr,
)
from embedq.jobs.declaring.options import ParsedJobOptions
from embedq.jobs.encoding.step_codecs import step_codec
from embedq.jobs.running.attempt import call_store, write_fenced
from embedq.jobs.running.cleanup_poll import CleanupPoll
from embedq.jobs.running.unknown_threads import check_thread
from embedq.jobs.status import to_datetime
from embedq.jobs.workflows.origins import note_origin, on_call, on_read
from embedq.jobs.workflows.steps import MISSING, StepCall, check_result, replay_step
from embedq.jobs.workflows.waits import Waits, reserve_name
from embedq.policy import RetryPolicy
from embedq.storage.read.jobs import JobProgress
from embedq.storage.rows import REDRIVEN_FROM
from embedq.workers.hooks.hooks import PreserveError
from embedq.workers.reporting import running_job
from embedq.workers.reporting.running_job import job_in

if TYPE_CHECKING:
    from asyncio import Task

    from embedq.jobs.workflows.task_scheduler import TaskScheduler
    from embedq.jobs.workflows.unscheduled import Unscheduled

P = ParamSpec("P")
R = TypeVar("R")
#: Returns a function that hides the secret arguments of a call in a text.
Redactor = Callable[[bytes], Callable[[str], str]]
_LEASE_CHECK_S: Final = 0.1
#: A job may read the status of another before and after its work without waiting for that job.
_POLLS_OF_A_WAIT: Final = 3
#: The job of a step that has no context. The application may have passed any other one on.
_NO_JOB: Final = object()


@runtime_checkable
class _HasOptions(Protocol):
    """The part of `Job` that holds its validated options."""

    options: ParsedJobOptions


class _LeaseCancelToken(CancelToken):
    """A delivery's token that also checks the lease, which no thread does in a worker process."""

    __slots__ = ("_awaits_cleanup", "_delivery")

    def __init__(self, delivery: Delivery[Any], awaits_cleanup: Callable[[], bool]) -> None:
        super().__init__()
        self._delivery = delivery
        self._awaits_cleanup = awaits_cleanup
        if delivery.cancelled.requested or not delivery.lease.is_held:
            delivery.cancelled.note_interruption()  # as `reason` does, but the job has not seen it

    @property
    def reason(self) -> str | None:
        """Why the job should stop, or None."""
        token = self._delivery.cancelled
        if not self._delivery.lease.is_held:
            token.set("lease_lost")
        if self.requested in {None, "cleanup"}:  # the compensation must not be told to stop
            self.requested = token.reason or ("cleanup" if self._awaits_cleanup() else None)
        if self.requested not in {None, "cleanup"}:
            token.note_interruption()  # the job can pass this on to any thread
        return self.requested

    @reason.setter
    def reason(self, value: str | None) -> None:
        self.requested = value

    def wait(self, timeout: float | None = None) -> bool:
        deadline = SystemClock.monotonic() + (math.inf if timeout is None else timeout)
        while not self and (remaining := deadline - SystemClock.monotonic()) > 0:
            self._delivery.cancelled.wait(min(remaining, _LEASE_CHECK_S))
        return bool(self)


def _note_origin(context: JobContext, name: object = None, *_: object) -> None:
    if context._delivery is not None:  # noqa: SLF001
        note_origin(context.waits, name)


class JobContext:
    """The running attempt of a job. Outside a job, it has no id and stores nothing."""

    __slots__ = (
        "_cleanup_poll",
        "_delivery",
        "_id",
        "_redactor",
        "_used",
        "has_succeeded",
        "job",
        "loop_thread",
        "polls",
        "started",
        "task",
        "threads",
        "used_scheduler",
        "used_waits",
    )

    def __init__(
        self,
        delivery: Delivery[Any] | None,
        job: object = None,
        redactor: Redactor = lambda _: str,
    ) -> None:
        self._delivery = delivery
        self._redactor = redactor
        self._id: str | None = None
        self._cleanup_poll: CleanupPoll | None = None
        self._used: set[str] = set()
        # These attributes are not a public API.
        self.job = job
        self.has_succeeded = False
        self.threads = [get_ident()]
        self.task: Task[Any] | None = None
        self.loop_thread: int  # it is set together with `task`
        self.polls: dict[int, int] = {}  # how often it has read the status of each unfinished job
        self.started = SystemClock.monotonic()
        self.used_scheduler: TaskScheduler | None = None
        self.used_waits: Waits | None = None

    @property
    def waits(self) -> Waits:
        """The state of the steps and waits in this run. It is not a public API."""
        delivery = self._delivery
        assert delivery is not None  # noqa: S101  # `CURRENT_JOB` has only running jobs
        if self.used_waits is None:
            waits = Waits(
                delivery,
                self._used,
                self._redactor,
                is_async=self.task is not None or getattr(self.job, "is_async", False),
                function=getattr(self.job, "function", None),
            )
            self.used_waits = self.used_waits or waits  # type: ignore[redundant-expr]  # threads
        return self.used_waits

    def is_main_task(self) -> bool:
        """Return whether the caller is the task of an async job. It is not a public API."""
        import asyncio  # noqa: PLC0415  # lazy import

        return asyncio.current_task() is self.task

    def scheduler(self) -> TaskScheduler | Unscheduled:
        """Return the scheduler for the running event loop. It is not a public API."""
        import asyncio  # noqa: PLC0415  # lazy import

        if self.task is None or self.task.get_loop() is not asyncio.get_running_loop():
            from embedq.jobs.workflows.unscheduled import Unscheduled  # noqa: PLC0415

            return Unscheduled(self.waits)
        return self.used_scheduler or self._new_scheduler(self.task)

    def _new_scheduler(self, task: Task[Any]) -> TaskScheduler:
        from embedq.jobs.workflows.task_scheduler import TaskScheduler  # noqa: PLC0415

        with (waits := self.waits).lock:  # steps in threads use it too
            self.used_scheduler = self.used_scheduler or TaskScheduler(waits, task, self)
        return self.used_scheduler

    @property
    def is_suspending(self) -> bool:
        """Whether this run has reached a wait that suspends the job when the function exits."""
        return self.used_waits is not None and self.used_waits.ending is not None

    @property
    def id(self) -> str | Any:  # noqa: ANN401  # not None, so that a job needs no check
        """The job id, which a redrive does not change, or None outside a job."""
        delivery = self._delivery
        if self._id is None and delivery is not None:
            backend, seq = delivery.backend, delivery.seq
            if REDRIVEN_FROM in delivery.headers:
                seq = call_store(delivery, backend.admin.job_first_seq, seq)
            self._id = (delivery.lease.ids or backend.ids).encode(seq)
        return self._id

    @property
    def original_id(self) -> str | Any:  # noqa: ANN401  # like `id`
        """The id that `enqueue` returned. It differs from `id` for a call from an outbox."""
        if (delivery := self._delivery) is None or OUTBOX_ID_HEADER not in delivery.headers:
            return self.id
        key = delivery.headers[OUTBOX_ID_HEADER]  # the caller may have copied it from another job
        seq = call_store(delivery, delivery.backend.admin.outbox_job, key)
        return key if seq == delivery.seq else self.id

    @property
    def name(self) -> str | None:
        """The job name, or None outside a job."""
        return getattr(self.job, "name", None)

    @property
    def job_timeout(self) -> float | None:
        """The timeout that the job declares, in seconds. A call can replace it."""
        return self.job.options.timeout if isinstance(self.job, _HasOptions) else None

    @property
    def headers(self) -> dict[str, str]:
        """A copy of the message headers."""
        return {} if self._delivery is None else dict(self._delivery.headers)

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1. Replayed code gets the number that it got before."""
        return 1 if self._delivery is None else self.waits.attempt

    @property
    def cancelled(self) -> CancelToken:
        """Becomes true when the job should stop: on a timeout, a shutdown or a cancellation.

        A cancellation with cleanup sets it only in a job that has used no step or wait. Any other
        job continues to its next wait, so that it can compensate.

        A job that sees a shutdown here and returns runs again. To finish, call `continue_as`.
        """
        if self._delivery is None:
            return CancelToken()
        self._cleanup_poll = self._cleanup_poll or CleanupPoll(self._delivery, self.started)
        return _LeaseCancelToken(self._delivery, partial(self._awaits_cleanup, self._cleanup_poll))

    def _awaits_cleanup(self, poll: CleanupPoll) -> bool:
        if self._used or not poll.is_requested() or self.waits.cancellation is not None:
            return False
        self.waits.is_told_to_stop = True
        return True

    @property
    def scheduled_at(self) -> datetime | None:
        """The tick (UTC) for which a schedule enqueued the job, or None."""
        tick = None if self._delivery is None else self._delivery.headers.get(TICK_HEADER)
        return None if tick is None else to_datetime(int(tick))

    def progress(self, done: float, total: float | None = None, message: str = "") -> None:
        """Report progress, which appears in the job's status. Each call is one commit.

        A replay reports nothing until it has passed its stored steps and waits.

        Raises:
            StaleLease: This attempt was cancelled or has timed out.
        """
        report = JobProgress(
            _number("done", done),
            None if total is None else _number("total", total),
            truncate_text(str(message)),
        )
        if self._delivery is not None:
            admin = self._delivery.backend.admin
            try:
                if self._is_replaying():
                    return
                if self._delivery.supervisor is not None:
                    self._delivery.supervisor.stop_progress()
                write_fenced(self._delivery, admin.job_save_progress, report)
            except StaleLease:
                self._delivery.cancelled.note_interruption()
                raise

    def _is_replaying(self) -> bool:
        return self.waits.is_replaying

    async def aprogress(self, done: float, total: float | None = None, message: str = "") -> None:
        """Async variant of `progress`."""
        import asyncio  # noqa: PLC0415  # lazy import

        report = partial(self.progress, done, total, message)
        if self._delivery is None:
            return report()
        return await asyncio.shield(self.scheduler().call(report))

    def step(self, name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Like `embedq.step`, but also usable from threads that the job starts."""
        with PreserveError(self._enclosing()):
            return cast("R", _step(self, None, name, function, args, kwargs))

    @on_call(lambda args: _note_origin(*args))
    async def astep(
        self, name: str, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Async variant of `step`."""
        with PreserveError(self._enclosing()):
            return cast("R", await _astep(self, None, name, function, args, kwargs))

    @contextmanager
    def _enclosing(self) -> Iterator[None]:
        """Attribute the log records and the inner steps of another thread to the job."""
        outer = ENCLOSING_JOB.get()
        ENCLOSING_JOB.set(outer if self._delivery is None else self)
        self.threads.append(thread := get_ident())
        try:
            yield
        finally:
            self.threads.remove(thread)
            ENCLOSING_JOB.set(outer)


def _step(
    context: JobContext,
    policy: RetryPolicy | None,
    name: str,
    function: Callable[..., Any],
    args: tuple[object, ...],
    kwargs: dict[str, object],
) -> Any:  # noqa: ANN401
    _check_function(name, function)
    if context.task is not None and context.loop_thread != get_ident():
        scheduler = context.used_scheduler or context._new_scheduler(context.task)  # noqa: SLF001
        return scheduler.threads.step(name, function, policy).run(args, kwargs)
    if context._delivery is not None:  # noqa: SLF001
        if (waits := context.waits).period is not None:
            waits.period.end_for_step(name, can_block=False)
        return StepCall(waits, name, function, policy).run(args, kwargs)
    with PreserveError(_outside_a_job(context, name)):
        return _as_stored(name, function, function(*args, **kwargs))


async def _astep(
    context: JobContext,
    policy: RetryPolicy | None,
    name: str,
    function: Callable[..., Any],
    args: tuple[object, ...],
    kwargs: dict[str, object],
) -> Any:  # noqa: ANN401
    _check_function(name, function)
    if context._delivery is not None:  # noqa: SLF001
        waits = context.waits
        if policy is None and context.is_main_task():
            value = replay_step(waits, name, function)
            if value is not MISSING:
                return value
        from embedq.jobs.workflows.async_steps import AsyncStepCall  # noqa: PLC0415  # it imports asyncio

        call = AsyncStepCall(waits, context.scheduler(), name, function, policy)
        return await call.arun(args, kwargs)
    with PreserveError(_outside_a_job(context, name)):
        value = function(*args, **kwargs)
        return _as_stored(name, function, await value if inspect.isawaitable(value) else value)


def _check_function(name: str, function: object) -> None:
    if not callable(function):
        raise InvalidOption(
            f"step {name!r} expects a function, got {short_repr(function)}",
            hint=f"pass the function and its arguments: step({name!r}, function, argument)",
            argument="function",
        )


@contextmanager
def _outside_a_job(context: JobContext, name: str) -> Iterator[None]:
    if context.job is _NO_JOB:
        check_thread(f"step {name!r}")
    used = context._used  # noqa: SLF001
    reserve_name(used, name)
    try:
        yield
    except BaseException:
        used.discard(name)
        raise


def _as_stored(name: str, function: Callable[..., object], value: object) -> object:
    """Return the result that a step would have in a job."""
    check_result(name, value)
    codec, what = step_codec(function), f"the result of step {name!r}"
    return codec.decode(codec.encode_result(value, what, function), what)


def _number(argument: str, value: float) -> float:
    try:
        if math.isfinite(value):
            return value if type(value) is int and abs(value) < 1 << 63 else float(value)
    except (TypeError, OverflowError):
        pass
    message = f"{argument} must be a finite number, got {short_repr(value)}"
    raise InvalidOption(message, hint="pass text as message=", argument=argument)


class RunContext(JobContext):
    """The running attempt as its function sees it, which can pass `step` to a thread."""

    __slots__ = ()

    step = on_read(_note_origin)(JobContext.step)


class HookContext(JobContext):
    """The running attempt as its `around_handler` hooks see it. They are never replayed."""

    __slots__ = ()

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1."""
        return 1 if self._delivery is None else self._delivery.attempt

    def _is_replaying(self) -> bool:
        return False


CURRENT_JOB: Final[ContextVar[JobContext | None]] = running_job.CURRENT_JOB
ENCLOSING_JOB: Final[ContextVar[JobContext | None]] = running_job.ENCLOSING_JOB


def current_body() -> bytes | None:
    """Return the message body of the running job, or None outside a job."""
    delivery = current_job()._delivery  # noqa: SLF001
    return None if delivery is None else delivery.lease.message.body


def delivery_token() -> CancelToken:
    """Return the token behind `current_job().cancelled`, for embedq's own reads."""
    delivery = current_job()._delivery  # noqa: SLF001
    return CancelToken() if delivery is None else delivery.cancelled


def current_job() -> JobContext:
    """Return the running job, also in an `around_handler` hook.

    It has `id`, `original_id`, `name`, `headers`, `attempt`, `scheduled_at`, `cancelled` and
    `progress()`. Outside a job, as in a direct call, `id` is None and nothing is stored.
    """
    return job_in(CURRENT_JOB) or job_in(ENCLOSING_JOB) or JobContext(None)


def report_wait(ids: MessageIds, seq: int, *, is_poll: bool) -> None:
    """Report to the host that the running job waits for the job `seq` of the database `ids`."""
    context = current_job()
    running, polls = context._delivery, context.polls  # noqa: SLF001
    if running is None or running.id != ids.encode(running.seq):
        return
    if is_poll:
        polls[seq] = polls.get(seq, 0) + 1
        if polls[seq] < _POLLS_OF_A_WAIT:
            return
    # The attempt may have ended, or its connection may be closed or belong to the parent process.
    with suppress(EmbedqError):
        write_fenced(running, running.backend.admin.job_report_wait, seq)


def _step_context() -> JobContext:
    if (context := job_in(CURRENT_JOB)) is not None:
        return context
    outer = job_in(ENCLOSING_JOB)  # that of `JobContext.step`, or of a hook
    return outer if isinstance(outer, RunContext) else JobContext(None, _NO_JOB)


class StepFunction(Protocol):
    """The type of `step`."""

    def __call__(
        self, name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Run the step."""

    def using(self, *, retry: RetryPolicy | None) -> StepFunction:
        """Return a `step` function whose steps are retried by their own policy."""


class AsyncStepFunction(Protocol):
    """The type of `astep`."""

    async def __call__(
        self, name: str, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Run the step."""

    def using(self, *, retry: RetryPolicy | None) -> AsyncStepFunction:
        """Return an `astep` function whose steps are retried by their own policy."""


def _checked_policy(retry: object) -> RetryPolicy | None:
    if retry is None or isinstance(retry, RetryPolicy):
        return retry
    hint = "write step.using(retry=RetryPolicy(max_attempts=3))"
    raise invalid_value("retry", retry, "a RetryPolicy", hint)


def _configurable(plain: Callable[..., object]) -> StepFunction:
    def using(*, retry: RetryPolicy | None) -> StepFunction:
        policy = _checked_policy(retry)

        @_configurable
        def step(name: str, function: Callable[..., R], /, *args: object, **kwargs: object) -> R:
            return cast("R", _step(_step_context(), policy, name, function, args, kwargs))

        return step

    vars(plain)["using"] = using
    return cast("StepFunction", plain)


def _async_configurable(plain: Callable[..., object]) -> AsyncStepFunction:
    def using(*, retry: RetryPolicy | None) -> AsyncStepFunction:
        policy = _checked_policy(retry)

        @_async_configurable
        async def astep(
            name: str, function: Callable[..., Awaitable[R]], /, *args: object, **kwargs: object
        ) -> R:
            return cast("R", await _astep(_step_context(), policy, name, function, args, kwargs))

        return astep

    observed = on_call(lambda args: _note_origin(_step_context(), *args))(plain)
    vars(observed)["using"] = using
    return cast("AsyncStepFunction", observed)


@_configurable
def step(name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a function and store its result, so that later attempts of the job skip the call.

    A step that did not finish runs again. Outside a job, the function is always called. Its error
    is stored too once the job has continued after it, and is raised again in later runs.

    `step.using(retry=RetryPolicy(...))` returns a `step` function whose steps are retried by that
    policy, without using the job's attempts. Their final failure is stored.

    Args:
        name: Identifies the step within the job.
        function: The function to call.
        *args: Its positional arguments. They are not stored and can be any objects.
        **kwargs: Its keyword arguments.

    Returns:
        The stored result, decoded by the function's return annotation.

    Raises:
        InvalidPayload: Outside a job, the result cannot be encoded as JSON or exceeds 1 MiB. In a
            job, such a result makes the job a dead letter, whatever it catches.
        JobCancelled: The job was cancelled with cleanup before this run, or has seen
            that in `current_job().cancelled`.
        StaleLease: This attempt was cancelled or has timed out.
        UsageError: The job has already used this name, or a job is running and this thread has
            none. A thread that a job starts must use `current_job().step`.
    """
    context = _step_context()
    if (waits := context.used_waits) is not None and callable(function):
        value: Any = replay_step(waits, name, function)
        if value is not MISSING:
            return value  # type: ignore[no-any-return]  # `cast` would add a call
    return cast("R", _step(context, None, name, function, args, kwargs))


@_async_configurable
async def astep(
    name: str, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
) -> R:
    """Async variant of `step`, for a coroutine function."""
    return cast("R", await _astep(_step_context(), None, name, function, args, kwargs))
