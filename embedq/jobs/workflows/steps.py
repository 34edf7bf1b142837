"""One call of a step: replay its outcome, or run the function and store the outcome."""

from __future__ import annotations

import inspect
import logging
import random
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple, NoReturn

from msgspec.structs import replace

from embedq.broker.dispositions import Released, Snoozed, release_for
from embedq.broker.redaction.redaction import safe_redactor
from embedq.clock import SystemClock, to_ms
from embedq.decisions import Reject, Retry, snooze_in
from embedq.errors import EmbedqError, InvalidOption, InvalidPayload, StaleLease, UsageError
from embedq.jobs.encoding.step_codecs import step_codec
from embedq.jobs.encoding.values import ValueCodec
from embedq.jobs.running.attempt import (
    call_store,
    check_running,
    check_timeout,
    check_uninterrupted,
    has_seen_drain,
    record_step_error,
    write_fenced,
    write_leased,
)
from embedq.jobs.step_errors.omitted import Reader
from embedq.jobs.step_errors.stored_errors import decode_error, encode_error
from embedq.jobs.workflows.concurrency import RunningStep, finish_steps
from embedq.jobs.workflows.starts import Start
from embedq.jobs.workflows.waits import JobSuspended, Waits, reserve_name
from embedq.policy import RetryPolicy
from embedq.storage.read.journal import StepError, StepErrorState
from embedq.support.humanize import truncate
from embedq.support.printable import escape_controls
from embedq.workers.calling.exit_refusals import is_exit_refusal
from embedq.workers.outcomes import PermanentFailure, check_delay, describe_error, reported_error

_log = logging.getLogger("embedq.jobs")

MISSING: Final = object()
_RNG: Final = random.SystemRandom()
_LOGGED_CHARS: Final = 200
#: In the sandbox, a backoff inside another step takes no time, so nothing else ends its retries.
_VIRTUAL_ATTEMPTS: Final = 1_000


class StoredError(NamedTuple):
    """The error of a call in an earlier run. It is None for the job's cancellation."""

    entry: StepError
    error: BaseException | None

    @property
    def is_cancelled_call(self) -> bool:
        """Whether the job has cancelled the task of the step."""
        return self.error is not None and not isinstance(self.error, Exception)


def replay_step(waits: Waits, name: str, function: Callable[..., object]) -> object:
    """Return the result of a step if that needs no request, or `MISSING`. This is a fast path."""
    journal = waits.loaded
    if journal is None or waits.ending is not None or waits.running or type(name) is not str:
        return MISSING
    if not journal.is_plain:
        return MISSING
    data, delivery = journal.results.get(name), waits.delivery
    if not data or name in waits.used or name in journal.errors:
        return MISSING
    if delivery.cancelled.requested or not delivery.lease.is_held:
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
            f"step {name!r} returned a coroutine",
            hint="define the job with `async def`, and use `await embedq.astep(...)`",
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
        self._backoffs = 0
        self._is_in_history = False
        #: The monotonic time at which the latest call of the function began.
        self._started = 0.0

    def run(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        """Return the result of the step."""
        try:
            with self._running:
                self._reserve()
                try:
                    value = self._outcome(args, kwargs)
                except BaseException as error:
                    self._abort(threading.current_thread())
                    self._end_history(error)
                    raise
        except JobSuspended:
            finish_steps(self._waits.running)
            raise
        self._end_section()
        return value

    def _outcome(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        if (start := self._announce()).needs_check:
            start.check()
        while isinstance(value := self._find(), StoredError):
            if not value.is_cancelled_call:  # otherwise an earlier version of the job was async
                raise self._replayed(value)
        is_interrupted = value is MISSING and self._starts_cleanup()
        while value is MISSING:
            if self._due is not None and not is_interrupted:
                self._back_off(self._due)
                is_interrupted = self._end_backoff()
            if is_interrupted:
                self._store_error(self._interruption())
                raise self._cancellation()
            self._start()
            value = self._call(args, kwargs)
        return value

    def _back_off(self, due: int) -> None:
        self._waits.back_off(self._running, due)

    def _call(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        """Call the function and store its result. Return `MISSING` if the step is retried."""
        try:
            value = self._function(*args, **kwargs)
        except Exception as error:
            if (entry := self._judge(error)) is not None:
                self._store_error(entry, error)
                if self._record(entry, error):
                    return MISSING
            raise
        check_result(self._name, value)
        check_uninterrupted(self._delivery)
        return self._save(value)

    def _reserve(self) -> None:
        if not self._running.outer:  # a suspension waits for the outer step
            self._waits.check_active()
        reserve_name(self._waits.used, self._name)

    def _announce(self) -> Start:
        check_running(self._delivery)
        return Start(self._waits, self._name, [each.name for each in self._running.outer])

    def _abort(self, caller: object) -> None:
        """End a step that raises. An outer step in the thread or task `caller` may catch it."""
        if self._waits.loaded is not None:
            self._waits.loaded.left.add(self._name)
        self._waits.used.discard(self._name)
        self._end_section()
        if self._delivery.cancelled.requested:
            self._delivery.cancelled.note_interruption(caller)

    def _end_section(self) -> None:
        if self._policy is not None and not self._running.outer and self._waits.loaded:
            self._waits.loaded.sections.append(self._name)

    # Replay

    def _find(self) -> object:
        """Return the stored result, a `StoredError` or `MISSING`."""
        delivery, name = self._delivery, self._name
        check_running(delivery)
        journal, admin = self._waits.journal, delivery.backend.admin
        journal.action_count += 1
        journal.wait_count += self._policy is not None or name in journal.reopened
        stored = errors.popleft() if (errors := journal.errors.get(name)) else None
        if stored is not None and stored.state != "retrying":
            return StoredError(stored, self._decode_error(stored))
        if name in journal.results:
            try:
                data = journal.results[name] or call_store(
                    delivery, admin.job_step_result, delivery.seq, name
                )
            except InvalidPayload as error:
                self._waits.refuse(error)
            return self._decode(data)
        self._retrying = stored
        if stored is not None and stored.due > journal.now_ms():
            self._due = stored.due
        return MISSING

    def _decode(self, data: bytes, codec: ValueCodec | None = None) -> object:
        try:
            return (codec or step_codec(self._function)).decode(data, self._what)
        except InvalidPayload as error:
            self._waits.refuse(error)

    def _decode_error(self, stored: StepError) -> BaseException | None:
        if stored.state == "interrupted":
            return None
        data = stored.error
        if stored.is_omitted:
            delivery, read = self._delivery, self._delivery.backend.admin.job_step_error
            data = call_store(delivery, read, delivery.seq, stored.name, stored.number)
        waits, name = self._waits, self._name
        reader = Reader(self._refuse_error, lambda: waits.has_exited, name, waits.substitutions)
        try:
            return decode_error(data, reader)
        except (ValueError, LookupError, TypeError):
            self._waits.refuse(
                InvalidPayload(
                    f"the stored error of step {self._name!r} is damaged",
                    hint="run `embedq check`; to repeat only this step, redrive the job with "
                    f"--reopen {self._name!r}",
                )
            )

    def _refuse_error(self, reason: str) -> NoReturn:
        message = f"the error of step {self._name!r} cannot be replayed, because {reason}"
        hint = (
            "correct the code and redrive the job; if you change the step itself, redrive it with "
            f"--reopen {self._name!r}, which runs the step again"
        )
        self._waits.refuse(UsageError(message, hint=hint))

    def _replayed(self, found: StoredError) -> BaseException:
        """Return the exception that a stored error raises."""
        (entry, error), journal = found, self._waits.journal
        if error is None:
            return self._cancellation()
        with suppress(Exception):  # its class may forbid new attributes
            error.add_note(f"step {self._name!r} raised this error in an earlier run")
        journal.note_stored_error(error, entry, self._running, is_replayed=True)
        assert isinstance(error, Exception)  # noqa: S101
        return self._waits.permanent(error) if entry.state == "final" else error

    # Cancellation with cleanup

    def _starts_cleanup(self) -> bool:
        """Return whether the step raises a cancellation that the run already knows of."""
        waits, journal = self._waits, self._waits.journal
        is_known = journal.state.cleanup == "requested" or waits.is_told_to_stop
        is_requested = is_known and waits.cancellation is None
        return is_requested and not self._running.outer

    def _end_backoff(self) -> bool:
        """Continue in the same run after a backoff. Return whether a cancellation prevents it."""
        journal, due = self._waits.journal, self._due or 0
        check_running(self._delivery)
        self._backoffs += 1  # unlike the attempts, this includes the failures of the store
        attempts = max(self._backoffs, self._retrying.attempts if self._retrying else 0)
        if self._running.outer and attempts >= _VIRTUAL_ATTEMPTS and self._waits.has_virtual_clock:
            error = UsageError(
                f"step {self._name!r} has failed {attempts} times inside another step, where the "
                "sandbox skips its backoff",
                hint="give its retry policy a limit, stop its storage errors, or call it outside "
                "the other step",
            )
            self._waits.refuse(error)
        if not journal.is_cleanup_requested():
            journal.skip_to(due)
            return False
        return True

    def _interruption(self) -> StepError:
        now = self._waits.journal.now_ms()
        if self._retrying is not None:
            return replace(self._retrying, state="interrupted", turn=None)
        return StepError(self._name, self._error_number(), "interrupted", b"", 0, now)

    def _cancellation(self) -> BaseException:
        self._waits.journal.save_caught_errors()
        return self._waits.cancelled()

    # A call of the function

    def _start(self) -> None:
        """Record the start of a call of the function."""
        waits, delivery = self._waits, self._delivery
        backend = delivery.backend
        waits.journal.save_observations()
        waits.journal.unfinished.add(self._name)
        if waits.has_history is not False:
            waits.has_history = write_fenced(delivery, backend.admin.job_start_step, self._name)
            self._is_in_history = waits.has_history
        self._started = backend.monotonic()
        self._running.called_at = SystemClock.monotonic()

    def _error_number(self) -> int:
        earlier = self._retrying
        return self._waits.journal.next_number(self._name) if earlier is None else earlier.number

    def _judge(self, error: Exception) -> StepError | None:
        """Return the entry for an error of the function, or None if it needs none."""
        waits, journal, delivery = self._waits, self._waits.journal, self._delivery
        self._running.called_at = None
        if isinstance(error, PermanentFailure) or is_exit_refusal(error):
            return None  # it ends the job or the run, and says nothing about the step
        journal.discard_nested_errors(self._running)
        if waits.is_cancellation(error):  # the compensation must not run the step again
            return self._interruption()
        earlier, number, now = self._retrying, self._error_number(), journal.now_ms()
        release = self._release(error)
        if self._policy is None and release is None:
            return StepError(self._name, number, "caught", b"")
        # A shutdown or timeout may have caused the error. A suspension would repeat an outer step.
        if self._running.outer:
            check_running(delivery)
        elif delivery.cancelled.requested or not delivery.lease.is_held:
            waits.suspend_until(self._running, now)
        attempts = 1 if earlier is None else earlier.attempts + 1
        since = earlier.first_failed if earlier is not None and earlier.attempts else now
        delay: float | None
        if release is not None:
            attempts -= 1  # a snooze or a failure of the store uses no attempt
            delay = release.delay_s
        else:
            assert self._policy is not None  # noqa: S101
            delay = self._delay(self._policy, error, attempts, (now - since) / 1000)
        state: StepErrorState = "final" if delay is None else "retrying"
        due = now + to_ms(delay or 0)
        snoozes = journal.count_snooze() if isinstance(release, Snoozed) else 0
        return StepError(self._name, number, state, b"", attempts, since, due, snoozes=snoozes)

    def _release(self, error: Exception) -> Released | None:
        """Return the delay of an error that repeats the step, whatever its retry policy."""
        if (snooze := snooze_in(error)) is not None:
            return Snoozed(delay_s=snooze.delay_s)
        # The job must not handle a failure of the store, which its next step would make final.
        return None if self._delivery.lease.has_start_marker else release_for(error)

    def _store_error(self, entry: StepError, error: Exception | None = None) -> None:
        """Store an entry that must survive a failure of the attempt."""
        if entry.state == "caught":
            return
        journal = self._waits.journal
        if error is not None and entry.state != "interrupted" and not entry.snoozes:
            self._end_history(error)
            entry = replace(entry, error=encode_error(error))
        journal.save_errors([replace(entry, parent=self._running.parent)])
        journal.note_entries(self._retrying is None)
        if error is not None and entry.state != "interrupted":
            self._retrying = entry
            if not entry.snoozes:
                self._log_failure(entry, reported_error(error))

    def _log_failure(self, entry: StepError, error: BaseException) -> None:
        waits, seconds = self._waits, (entry.due - self._waits.journal.now_ms()) / 1000
        hide = safe_redactor(self._delivery.backend.redact)
        message = hide(waits.redact(describe_error(error).message))
        _log.warning(
            "step %r of job %s failed attempt %d with %s; %s%s",
            *(self._name, waits.job_id, entry.attempts, type(error).__qualname__),
            "giving up" if entry.state == "final" else f"retrying in {max(0, seconds):.1f} s",
            message and f": {escape_controls(truncate(message, _LOGGED_CHARS))}",
        )

    def _record(self, entry: StepError, error: Exception) -> bool:
        """Record that the job receives an error, or return True if the step is retried."""
        waits = self._waits
        journal = self._waits.journal
        if entry.state == "caught":
            journal.note_step_error(error, entry.number, self._running, entry.turn)
        elif entry.state == "final":
            journal.note_stored_error(
                waits.permanent(error), entry, self._running, is_replayed=False
            )
        elif entry.state == "retrying":
            self._due = entry.due
            if not (entry.snoozes or isinstance(error, Retry)):
                record_step_error(self._delivery, error)
        return entry.state == "retrying"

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
        try:
            if error.delay is not None:
                return check_delay(error.delay, "Retry(delay)", self._delivery.backend.limits)
        except InvalidOption as invalid:
            _log.warning("step %r uses the delay of its retry policy: %s", self._name, invalid)
        return policy.delay(attempts, _RNG)

    def _is_history_failure(self, error: BaseException) -> bool:
        """Return whether the history should show the step as failed instead of interrupted."""
        if not self._is_in_history or self._delivery.cancelled.requested:
            return False
        if isinstance(self._waits.ending, PermanentFailure):  # its result cannot be stored
            return True
        is_suspended = self._waits.ending is not None and not isinstance(error, Exception)
        return not (is_suspended or isinstance(error, GeneratorExit))

    def _end_history(self, error: BaseException) -> None:
        if self._is_history_failure(error):
            self._is_in_history = False
            with suppress(EmbedqError):  # the job must see the step's own exception
                admin = self._delivery.backend.admin
                write_fenced(self._delivery, admin.job_fail_step, self._name)

    def _save(self, value: object, turn: int | None = None) -> object:
        codec, journal = step_codec(self._function), self._waits.journal
        try:
            data = codec.encode_result(value, self._what, self._function)
        except InvalidPayload as error:
            # A retry would repeat the step and fail in the same way.
            refusal = PermanentFailure(f"step {self._name!r} ran, but its result cannot be stored")
            refusal.__cause__ = error
            self._waits.refuse(refusal)
        if not has_seen_drain(self._delivery):  # the job still gets it, and can call `continue_as`
            self._store(data, turn)
        if turn is not None:  # the job can cancel the call before its turn, and repeat it
            journal.results[self._name] = data
        journal.discard_nested_errors(self._running)
        journal.unfinished.discard(self._name)
        journal.note_entries()
        return self._decode(data, codec)  # every attempt must see the same value

    def _store(self, result: bytes, turn: int | None) -> None:
        """Store the result. Raises StaleLease if the attempt has ended or timed out.

        After a failure or timeout, the result is still stored unless another attempt has started.
        """
        delivery, backend = self._delivery, self._delivery.backend
        run_ms = to_ms(backend.monotonic() - self._started)
        record, save = self._waits.journal.code, backend.admin.job_save_step
        parent, code = self._running.parent, record.unsaved()
        is_first = not self._waits.journal.has_stored_start
        try:
            write_leased(delivery, save, self._name, result, run_ms, turn, parent, code, is_first)
        except StaleLease:
            if self._waits.has_failed or delivery.cancelled.requested == "timeout":
                continuations = self._waits.journal.state.continuations
                late = (delivery.seq, delivery.attempt, self._name, result, continuations, turn)
                call_store(delivery, backend.admin.job_save_late_step, *late, parent, code)
            raise
        record.note_saved(code)
        self._waits.journal.has_stored_start = True
        check_timeout(delivery)
