"""One call of a step: replay its outcome, or run the function and store the outcome."""

from __future__ import annotations

import inspect
import logging
import random
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

from msgspec.structs import replace

from embedq.broker.features import Feature
from embedq.clock import to_ms
from embedq.decisions import Reject, Retry
from embedq.errors import EmbedqError, InvalidPayload, StaleLease, UsageError
from embedq.jobs.attempt import check_running, check_timeout, check_uninterrupted, write_fenced
from embedq.jobs.concurrency import RunningStep, afinish_steps, call_in_thread, finish_steps
from embedq.jobs.stored_errors import decode_error, encode_error
from embedq.jobs.values import step_codec
from embedq.jobs.waits import JobSuspended, Waits, reserve_name
from embedq.policy import RetryPolicy
from embedq.storage.read.journal import StepError
from embedq.workers.outcomes import PermanentFailure, check_delay

if TYPE_CHECKING:
    from asyncio import Task

_log = logging.getLogger("embedq.jobs")

MISSING: Final = object()
_RNG: Final = random.SystemRandom()
#: How much longer than in the earlier run a replayed step waits for its cancellation.
_CANCELLATION_MARGIN_S: Final = 5.0


class _Cancelled(NamedTuple):
    """A call that the job has cancelled in an earlier run."""

    stored: StepError


def replay_step(waits: Waits, name: str, function: Callable[..., object]) -> object:
    """Return the result of a step if that needs no request, or `MISSING`. This is a fast path."""
    journal = waits.loaded
    if journal is None or waits.ending is not None or waits.running or type(name) is not str:
        return MISSING
    data, delivery = journal.results.get(name), waits.delivery
    if not data or name in waits.used or name in journal.errors:
        return MISSING
    if delivery.cancelled.reason or not delivery.lease.is_held:
        return MISSING
    try:
        value = step_codec(function).decode(data, "")
    except InvalidPayload:
        return MISSING
    waits.used.add(name)
    journal.action_count += 1
    return value


def check_result(name: str, value: object) -> None:
    """Raise UsageError if a step's function was a coroutine function."""
    if inspect.iscoroutine(value):
        value.close()
        raise UsageError(
            f"step {name!r} returned a coroutine", hint="use `await embedq.astep(...)`"
        )


class StepCall:
    """A step of a running job. `policy` is the step's own retry policy."""

    def __init__(
        self, waits: Waits, name: str, function: Callable[..., Any], policy: RetryPolicy | None
    ) -> None:
        self._waits = waits
        self._delivery = waits.delivery
        self._name = name
        self._what = f"the result of step {name!r}"
        self._function = function
        self._policy = policy
        self._running = RunningStep(waits.running, name)
        #: The stored state of a step that is being retried.
        self._retrying: StepError | None = None
        #: When the next attempt is due, if a backoff precedes it.
        self._due: int | None = None
        self._is_in_history = self._is_replayed = False
        #: The monotonic time at which the latest call of the function began.
        self._started = 0.0

    def run(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        """Return the result of the step."""
        try:
            with self._running:
                self._reserve()
                try:
                    while isinstance(value := self._begin(), _Cancelled):
                        pass  # an earlier version of the job was async
                    while value is MISSING:
                        if self._due is not None:
                            self._waits.back_off(self._running, self._due)
                            self._start()
                        value = self._call(args, kwargs)
                except BaseException as error:
                    self._abort(threading.current_thread())
                    self._end_history(error)
                    raise
        except JobSuspended:
            finish_steps(self._waits.running)
            raise
        return value

    async def arun(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        """Async variant of `run`."""
        import asyncio  # noqa: PLC0415  # lazy import

        task = asyncio.current_task()
        try:
            with self._running:
                self._reserve()
                try:
                    while isinstance(value := await call_in_thread(self._begin), _Cancelled):
                        await self._await_cancellation(value.stored)
                    while value is MISSING:
                        if self._due is not None:
                            await self._waits.aback_off(self._running, self._due)
                            await call_in_thread(self._start)
                        value = await self._acall(args, kwargs, task)
                except BaseException as error:
                    if isinstance(error, asyncio.CancelledError):
                        self._note_cancellation(error)
                    self._abort(task)
                    if self._is_history_failure(error):
                        await asyncio.to_thread(self._end_history, error)
                    raise
        except JobSuspended:
            await afinish_steps(self._waits.running)
            raise
        return value

    def _note_cancellation(self, error: BaseException) -> None:
        """Record that the job has cancelled the step, as `asyncio.timeout` does."""
        waits, journal = self._waits, self._waits.loaded
        if journal and not (self._is_replayed or waits.ending or self._delivery.cancelled):
            journal.discard_nested_errors(self._running)
            journal.note_step_error(error, self._name, self._error_number(), self._running)

    async def _await_cancellation(self, stored: StepError) -> None:
        """Let the job cancel the step again. An exception would not end its `asyncio.timeout`.

        It returns if the job does not, and has done nothing that the step could contradict.
        """
        import asyncio  # noqa: PLC0415  # lazy import

        journal, seconds = self._waits.journal, stored.due / 1000 + _CANCELLATION_MARGIN_S
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError as error:
            journal.note_failure(error, "caught", self._name, stored.number)
            raise
        if journal.has_later_effects(self._waits.used):
            refusal = UsageError(
                f"the job cancelled step {self._name!r} in an earlier run and continued with "
                f"other steps, but has not done so again within {seconds:.0f} s",
                hint="restore the earlier timeout around the step, then redrive the job",
            )
            raise self._waits.permanent(refusal)
        await call_in_thread(partial(journal.save_errors, [replace(stored, state="discarded")]))
        self._is_replayed = False

    def _error_number(self) -> int:
        earlier = self._retrying
        return self._waits.journal.next_number(self._name) if earlier is None else earlier.number

    def _reserve(self) -> None:
        if not self._running.outer:  # a suspension waits for the outer step
            self._waits.check_active()
        reserve_name(self._waits.used, self._name)

    def _begin(self) -> object:
        """Return or raise the stored outcome, or record the start and return `MISSING`."""
        waits, delivery, name = self._waits, self._delivery, self._name
        check_running(delivery)
        if self._policy is not None:
            delivery.backend.require(Feature.JOURNAL)
        journal, admin = waits.journal, delivery.backend.admin
        journal.action_count += 1
        journal.wait_count += self._policy is not None or name in journal.reopened
        stored = errors.popleft() if (errors := journal.errors.get(name)) else None
        if stored is not None and stored.state != "retrying":
            self._is_replayed = True
            if isinstance(error := self._replayed(stored), _Cancelled):
                return error
            raise error
        if name in journal.results:
            data = journal.results[name] or admin.job_step_result(delivery.seq, name)
            return step_codec(self._function).decode(data, self._what)
        self._retrying = stored
        if stored is not None and stored.due > journal.now_ms():
            self._due = stored.due
        else:
            self._start()
        return MISSING

    def _start(self) -> None:
        """Record the start of a call of the function."""
        waits, delivery = self._waits, self._delivery
        if self._due is not None:  # the backoff has passed without a suspension
            check_running(delivery)
            if waits.journal.is_cleanup_requested():
                waits.suspend_until(self._running, self._due)
            waits.journal.skip_to(self._due)
        backend = delivery.backend
        if waits.has_history is not False and backend.supports(Feature.STEP_HISTORY):
            waits.has_history = write_fenced(delivery, backend.admin.job_start_step, self._name)
            self._is_in_history = waits.has_history
        self._started = backend.monotonic()

    def _refuse(self, reason: str) -> NoReturn:
        self._waits.refuse(UsageError(f"cannot replay the error of step {self._name!r}: {reason}"))

    def _replayed(self, stored: StepError) -> BaseException | _Cancelled:
        if stored.state == "interrupted":
            self._waits.journal.save_caught_errors()
            return self._waits.cancelled()
        try:
            error = decode_error(stored.error, self._refuse)
        except (ValueError, LookupError, TypeError):
            self._waits.refuse(
                InvalidPayload(
                    f"the stored error of step {self._name!r} is damaged",
                    hint="run `embedq check`; to repeat only this step, rename the step and "
                    "redrive the job; use the new name only if current_job().id is this job's id, "
                    "or other unfinished jobs repeat the step too",
                )
            )
        if not isinstance(error, Exception):
            return _Cancelled(stored)
        with suppress(Exception):  # its class may forbid new attributes
            error.add_note(f"step {self._name!r} raised this error in an earlier run")
        kind: Any = stored.state
        self._waits.journal.note_failure(error, kind, self._name, stored.number, is_exact=True)
        return self._waits.permanent(error) if kind == "final" else error

    def _call(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        """Call the function and store its result. Return `MISSING` if the step is retried."""
        try:
            value = self._function(*args, **kwargs)
        except Exception as error:
            if self._fail(error):
                return MISSING
            raise
        check_result(self._name, value)
        check_uninterrupted(self._delivery)
        return self._save(value)

    async def _acall(
        self, args: tuple[object, ...], kwargs: dict[str, object], task: Task[Any] | None
    ) -> object:
        import asyncio  # noqa: PLC0415  # lazy import

        try:
            value = self._function(*args, **kwargs)
            if inspect.isawaitable(value):  # A plain function has already done its work.
                value = await value
        except Exception as error:
            if self._policy is None:
                self._fail(error)
            elif await asyncio.to_thread(self._fail, error):
                return MISSING
            raise
        check_result(self._name, value)
        check_uninterrupted(self._delivery, task)
        return await self._asave(value)

    def _fail(self, error: Exception) -> bool:
        """Record an error of the function, and return whether the step is retried."""
        waits, journal, name = self._waits, self._waits.journal, self._name
        if isinstance(error, PermanentFailure) or waits.is_cancellation(error):
            return False  # these end the job, and say nothing about the step
        journal.discard_nested_errors(self._running)
        earlier, number = self._retrying, self._error_number()
        if self._policy is None:
            journal.note_step_error(error, name, number, self._running)
            return False
        if self._delivery.cancelled or not self._delivery.lease.is_held:
            # A shutdown or timeout may have caused the error.
            waits.suspend_until(self._running, journal.now_ms())
        self._end_history(error)
        now = journal.now_ms()
        attempts, since = (
            (1, now) if earlier is None else (earlier.attempts + 1, earlier.first_failed)
        )
        delay = self._delay(self._policy, error, attempts, (now - since) / 1000)
        state: Any = "final" if delay is None else "retrying"
        due = now + to_ms(delay or 0)
        stored = StepError(name, number, state, encode_error(error), attempts, since, due)
        journal.save_errors([stored])
        journal.note_entries(earlier is None)
        _log.warning(  # without the message, which can contain the job's secret arguments
            "step %r of job %s failed attempt %d with %s; %s",
            *(name, self._delivery.id, attempts, type(error).__qualname__),
            "giving up" if delay is None else f"retrying in {delay:.1f} s",
        )
        if delay is not None:
            self._retrying, self._due = stored, due
            return True
        journal.note_failure(waits.permanent(error), "final", name, number)
        return False

    def _delay(
        self, policy: RetryPolicy, error: Exception, attempts: int, age_s: float
    ) -> float | None:
        """Return the seconds until the next attempt of the step, or None to give up."""
        if attempts >= (policy.max_attempts or attempts + 1) or policy.too_old(age_s):
            return None
        if isinstance(error, Reject) or self._waits.is_permanent(error):
            return None
        if not isinstance(error, Retry):
            return None if policy.gives_up(error) else policy.delay(attempts, _RNG)
        if error.delay is None:
            return policy.delay(attempts, _RNG)
        return check_delay(error.delay, "Retry(delay)", self._delivery.backend.limits)

    def _abort(self, caller: object) -> None:
        """End a step that raises. An outer step in the thread or task `caller` may catch it."""
        self._waits.used.discard(self._name)
        if self._delivery.cancelled:
            self._delivery.cancelled.note_interruption(caller)

    def _is_history_failure(self, error: BaseException) -> bool:
        """Return whether the history should show the step as failed instead of interrupted."""
        if not self._is_in_history or self._delivery.cancelled:
            return False
        return not isinstance(error, GeneratorExit | JobSuspended)

    def _end_history(self, error: BaseException) -> None:
        if self._is_history_failure(error):
            self._is_in_history = False
            with suppress(EmbedqError):  # the job must see the step's own exception
                admin = self._delivery.backend.admin
                write_fenced(self._delivery, admin.job_fail_step, self._name)

    async def _asave(self, value: object) -> object:
        """Call `_save` in a thread, and let it finish even if the task is cancelled."""
        import asyncio  # noqa: PLC0415  # lazy import

        loop = asyncio.get_running_loop()
        saved = loop.run_in_executor(None, copy_context().run, self._save, value)
        try:
            return await asyncio.shield(saved)
        except asyncio.CancelledError:
            with suppress(Exception):
                await asyncio.shield(saved)
            raise

    def _save(self, value: object) -> object:
        codec, name, journal = step_codec(self._function), self._name, self._waits.journal
        try:
            data = codec.encode_result(value, self._what)
        except InvalidPayload as error:
            # A retry would repeat the step and fail in the same way.
            raise PermanentFailure(
                f"step {name!r} ran, but its result cannot be stored"
            ) from error
        self._store(data)
        journal.discard_nested_errors(self._running)
        journal.note_entries()
        return codec.decode(data, self._what)  # every attempt must see the same value

    def _store(self, result: bytes) -> None:
        """Store the result. Raises StaleLease if the attempt has ended or timed out.

        After a failure or timeout, the result is still stored unless another attempt has started.
        """
        delivery, backend = self._delivery, self._delivery.backend
        is_timed = backend.supports(Feature.JOB_INSPECTION)
        run_ms = to_ms(backend.monotonic() - self._started) if is_timed else None
        try:
            write_fenced(delivery, backend.admin.job_save_step, self._name, result, run_ms)
        except StaleLease:
            has_failed = self._waits.has_failed or delivery.cancelled.reason == "timeout"
            if has_failed and backend.supports(Feature.LATE_STEPS):
                continuations = self._waits.journal.state.continuations
                backend.admin.job_save_late_step(
                    delivery.seq, delivery.attempt, self._name, result, continuations
                )
            raise
        check_timeout(delivery)
