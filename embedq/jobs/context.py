"""What a running job can use: `current_job`, progress reports and resumable steps."""

from __future__ import annotations

import inspect
import math
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar, copy_context
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar, cast

from embedq.broker.async_variant import async_variant
from embedq.broker.delivery import CancelToken, Delivery
from embedq.broker.encoding import truncate_text
from embedq.broker.features import Feature
from embedq.broker.jobs.schedules import TICK_HEADER
from embedq.clock import SystemClock
from embedq.errors import (
    EmbedqError,
    InvalidOption,
    InvalidPayload,
    StaleLease,
    UsageError,
    short_repr,
)
from embedq.jobs.attempt import check_running, check_uninterrupted, save_step, write_fenced
from embedq.jobs.status import to_datetime
from embedq.jobs.values import step_codec
from embedq.jobs.waits import Waits
from embedq.names import check_key
from embedq.storage.read.jobs import JobProgress
from embedq.workers.outcomes import PermanentFailure

if TYPE_CHECKING:
    from asyncio import Task

P = ParamSpec("P")
R = TypeVar("R")
_MISSING: Final = object()
_LEASE_CHECK_S: Final = 0.1


class _LeaseCancelToken(CancelToken):
    """A delivery's token that also checks the lease, which no thread does in a worker process."""

    __slots__ = ("_delivery",)

    def __init__(self, delivery: Delivery[Any]) -> None:
        super().__init__()
        self._delivery = delivery
        self._refresh()

    def _refresh(self) -> bool:
        if not self._delivery.lease.is_held:
            self._delivery.cancelled.set("lease_lost")
        self.reason = self.reason or self._delivery.cancelled.reason
        if self.reason is None:
            return False
        self._delivery.cancelled.note_interruption()  # the job can pass this on to any thread
        return True

    __bool__ = _refresh

    def wait(self, timeout: float | None = None) -> bool:
        deadline = SystemClock.monotonic() + (math.inf if timeout is None else timeout)
        while not self and (remaining := deadline - SystemClock.monotonic()) > 0:
            self._delivery.cancelled.wait(min(remaining, _LEASE_CHECK_S))
        return bool(self)


class JobContext:
    """The running attempt of a job. Outside a job, it has no id and stores nothing."""

    __slots__ = ("_delivery", "_has_history", "_stored", "_used", "_waits")

    def __init__(self, delivery: Delivery[Any] | None) -> None:
        self._delivery = delivery
        self._stored: set[str] | None = None  # steps that earlier attempts finished
        self._used: set[str] = set()
        self._has_history: bool | None = None  # unknown until the first step runs
        self._waits: Waits | None = None

    @property
    def waits(self) -> Waits:
        """The state of `gather`, `wait_for` and `sleep` in this run. It is not a public API."""
        assert self._delivery is not None  # noqa: S101  # `CURRENT_JOB` has only running jobs
        if self._waits is None:
            self._waits = Waits(self._delivery, self._reserve_name)
        return self._waits

    @property
    def is_suspending(self) -> bool:
        """Whether this run has reached a wait that suspends the job when the function exits."""
        return self._waits is not None and self._waits.is_suspending

    @property
    def id(self) -> str | None:
        """The job id, or None outside a job."""
        return None if self._delivery is None else self._delivery.id

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1."""
        return 1 if self._delivery is None else self._delivery.attempt

    @property
    def cancelled(self) -> CancelToken:
        """Becomes true when the job should stop: on a timeout, a shutdown or a forced cancel."""
        return CancelToken() if self._delivery is None else _LeaseCancelToken(self._delivery)

    @property
    def scheduled_at(self) -> datetime | None:
        """The tick (UTC) for which a schedule enqueued the job, or None."""
        tick = None if self._delivery is None else self._delivery.headers.get(TICK_HEADER)
        return None if tick is None else to_datetime(int(tick))

    def progress(self, done: float, total: float | None = None, message: str = "") -> None:
        """Report progress, which appears in the job's status. Each call is one commit.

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
                write_fenced(self._delivery, admin.job_save_progress, report)
            except StaleLease:
                self._delivery.cancelled.note_interruption()
                raise

    aprogress = async_variant(progress)

    def step(self, name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Like `embedq.step`, but also usable from threads that the job starts."""
        self._reserve(name, function)
        try:
            value = self._load(name, function)
            if value is _MISSING:
                value = function(*args, **kwargs)
                self._check_result(name, value)
                value = self._save(name, function, value)
        except BaseException as error:
            self._abort(name, threading.current_thread())
            if self._is_step_failure(error):
                self._record_failure(name)
            raise
        return cast("R", value)

    async def astep(
        self, name: str, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Async variant of `step`."""
        import asyncio  # noqa: PLC0415  # lazy import

        task = asyncio.current_task()
        self._reserve(name, function)
        try:
            value = await asyncio.to_thread(self._load, name, function)
            if value is _MISSING:
                value = function(*args, **kwargs)
                if inspect.isawaitable(value):  # A plain function has already done its work.
                    value = await value
                self._check_result(name, value, task)
                value = await self._asave(name, function, value)
        except BaseException as error:
            self._abort(name, task)
            if self._is_step_failure(error):
                await asyncio.to_thread(self._record_failure, name)
            raise
        return cast("R", value)

    def _reserve(self, name: str, function: object) -> None:
        if not callable(function):
            raise InvalidOption(
                f"step {name!r} expects a function, got {short_repr(function)}",
                hint=f"pass the function and its arguments: step({name!r}, function, argument)",
                argument="function",
            )
        self._reserve_name(name)

    def _reserve_name(self, name: str) -> None:
        check_key(name, "step name")
        if self._waits is not None:
            self._waits.check_active()
        if name in self._used:
            raise UsageError(
                f"step name {name!r} is used twice in this job",
                hint=f'in a loop, include the item in the name: f"{name}-{{index}}"',
            )
        self._used.add(name)

    def _load(self, name: str, function: Callable[..., object]) -> object:
        """Return the stored result of a step, or record its start and return `_MISSING`."""
        delivery = self._delivery
        if delivery is None:
            return _MISSING
        check_running(delivery)
        admin = delivery.backend.admin
        if self._stored is None:
            self._stored = set(admin.job_steps(delivery.seq))
        if name not in self._stored:
            if self._has_history is not False and delivery.backend.supports(Feature.STEP_HISTORY):
                self._has_history = write_fenced(delivery, admin.job_start_step, name)
            return _MISSING
        data = admin.job_step_result(delivery.seq, name)
        return step_codec(function).decode(data, f"the result of step {name!r}")

    def _abort(self, name: str, caller: object) -> None:
        """End a step that raises. An outer step in the thread or task `caller` may catch it."""
        self._used.discard(name)
        if self._delivery is not None and self._delivery.cancelled:
            self._delivery.cancelled.note_interruption(caller)

    def _is_step_failure(self, error: BaseException) -> bool:
        """Return whether the history should show the step as failed instead of interrupted."""
        if self._delivery is None or not self._has_history or self.is_suspending:
            return False
        return not (self._delivery.cancelled or isinstance(error, GeneratorExit))

    def _record_failure(self, name: str) -> None:
        if self._delivery is not None:
            with suppress(EmbedqError):  # the job must see the step's own exception
                write_fenced(self._delivery, self._delivery.backend.admin.job_fail_step, name)

    def _check_result(self, name: str, value: object, task: Task[Any] | None = None) -> None:
        """Raise unless `value` is the result of a finished step."""
        if inspect.iscoroutine(value):
            value.close()
            raise UsageError(
                f"step {name!r} returned a coroutine", hint="use `await embedq.astep(...)`"
            )
        if self._delivery is not None:
            check_uninterrupted(self._delivery, task)

    async def _asave(self, name: str, function: Callable[..., object], value: object) -> object:
        """Call `_save` in a thread, and let it finish even if the task is cancelled."""
        import asyncio  # noqa: PLC0415  # lazy import

        loop = asyncio.get_running_loop()
        saved = loop.run_in_executor(None, copy_context().run, self._save, name, function, value)
        try:
            return await asyncio.shield(saved)
        except asyncio.CancelledError:
            with suppress(Exception):
                await asyncio.shield(saved)
            raise

    def _save(self, name: str, function: Callable[..., object], value: object) -> object:
        codec, what = step_codec(function), f"the result of step {name!r}"
        try:
            data = codec.encode_result(value, what)
        except InvalidPayload as error:
            if self._delivery is None:
                raise
            # A retry would repeat the step and fail in the same way.
            raise PermanentFailure(
                f"step {name!r} ran, but its result cannot be stored"
            ) from error
        if self._delivery is not None:
            save_step(self._delivery, name, data)
        return codec.decode(data, what)  # every attempt must see the same value


def _number(argument: str, value: float) -> float:
    try:
        if math.isfinite(value):
            return value if type(value) is int else float(value)
    except TypeError:
        pass
    message = f"{argument} must be a finite number, got {short_repr(value)}"
    raise InvalidOption(message, hint="pass text as message=", argument=argument)


CURRENT_JOB: Final[ContextVar[JobContext | None]] = ContextVar("embedq_job", default=None)


def current_body() -> bytes | None:
    """Return the message body of the running job, or None outside a job."""
    delivery = current_job()._delivery  # noqa: SLF001
    return None if delivery is None else delivery.lease.message.body


def current_job() -> JobContext:
    """Return the running job's `id`, `attempt`, `scheduled_at`, `cancelled` and `progress()`.

    Outside a job, as when a job function is called directly, `id` is None and nothing is stored.
    """
    return CURRENT_JOB.get() or JobContext(None)


def step(name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a function and store its result, so that later attempts of the job skip the call.

    A step that did not finish runs again. Outside a job, the function is always called.

    Args:
        name: Identifies the step within the job.
        function: The function to call.
        *args: Its positional arguments. They are not stored and can be any objects.
        **kwargs: Its keyword arguments.

    Returns:
        The stored result, decoded by the function's return annotation.

    Raises:
        Reject: The result cannot be encoded as JSON or exceeds 1 MiB. This fails the job without a
            retry. Outside a job, the error is `InvalidPayload`.
        StaleLease: This attempt was cancelled or has timed out.
        UsageError: The job has already used this name.
    """
    return current_job().step(name, function, *args, **kwargs)


async def astep(
    name: str, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
) -> R:
    """Async variant of `step`, for a coroutine function."""
    return await current_job().astep(name, function, *args, **kwargs)
