"""Map a handler's result or exception to an ack, a retry or a dead letter. No side effects."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import timedelta
from typing import Final

import msgspec

from embedq.broker.dispositions import (
    ACK,
    Disposition,
    Nack,
    Rejected,
    Snoozed,
    release_for,
    timeout_rejection,
)
from embedq.broker.redaction.redaction import Redact, safe_redactor
from embedq.clock import parse_duration
from embedq.decisions import DeliveryOutcome, Reject, Retry, Snooze, snooze_in
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import InvalidOption, InvalidPayload, invalid_value
from embedq.limits import LIMITS, Limits, delay_limit_hint, raised_only
from embedq.message import ErrorInfo, error_parts
from embedq.policy import RetryPolicy, Rng

#: The maximum length of a dead letter's detail.
_DETAIL_CHARS: Final = 500
#: The component that dead letters name as having rejected the message.
REJECTED_BY: Final = "consumer"


class PermanentFailure(Reject):
    """Raised by embedq for an error that every retry would repeat. It is logged as an ERROR."""


class AttemptInfo(msgspec.Struct, frozen=True):
    """The inputs to a retry decision.

    `max_attempts` is 0 for unlimited attempts. `age_s` is the number of seconds since the put.
    """

    attempt: int
    max_attempts: int
    age_s: float


class OutcomePolicy:
    """Applies one retry policy. `rng` supplies the jitter."""

    def __init__(
        self, policy: RetryPolicy, rng: Rng | None = None, limits: Limits = LIMITS
    ) -> None:
        self.policy = policy
        self._limits = limits
        self._rng = rng or random.SystemRandom()

    def returned(self, value: object, attempt_info: AttemptInfo) -> Disposition:
        """Return the disposition for a result: an ack, unless it is a `DeliveryOutcome`."""
        decision = returned_decision(value)
        return ACK if decision is None else self._decided(decision, attempt_info)

    def raised(
        self,
        error: BaseException,
        attempt_info: AttemptInfo,
        *,
        has_timed_out: bool = False,
        redact: Redact | None = None,
    ) -> Disposition:
        """Return the disposition for an exception.

        SystemExit and KeyboardInterrupt only fail the attempt; they do not stop the process.
        After a timeout, the type of the exception depends on the pool, so the policy ignores it.
        A temporary failure of the store releases the message, whatever the policy.
        """
        decision = decision_in(error)
        if decision is not None:
            return self._decided(decision, attempt_info, redact)
        info = describe_error(error, self._limits, redact)
        if has_timed_out:
            return self._after_timeout(info, attempt_info)
        if (release := release_for(error)) is not None:
            return release
        if self.policy.gives_up(error):
            detail = f"{info.type} is not retryable: {info.message}"
            return Rejected(Reason.REJECTED, _truncate(detail), info, REJECTED_BY)
        return self._retry(info, attempt_info)

    def undecodable(self, error: InvalidPayload) -> Disposition:
        """Dead-letter an undecodable body, because a retry would fail in the same way."""
        return Rejected(
            Reason.UNDECODABLE,
            _truncate(error.message),
            describe_error(error, self._limits),
            REJECTED_BY,
        )

    def timed_out(self, seconds: float, attempt_info: AttemptInfo) -> Disposition:
        """Return the disposition for a handler that exceeded its timeout."""
        info = ErrorInfo.capped("Timeout", f"the handler ran for longer than {seconds:g} seconds")
        return self._after_timeout(info, attempt_info)

    def _after_timeout(self, info: ErrorInfo, attempt_info: AttemptInfo) -> Disposition:
        if gives_up_on_timeout(self.policy):
            return timeout_rejection(info, REJECTED_BY)
        return replace(self._retry(info, attempt_info), outcome=Outcome.TIMED_OUT)

    def _decided(
        self, decision: DeliveryOutcome, attempt_info: AttemptInfo, redact: Redact | None = None
    ) -> Disposition:
        if isinstance(decision, Snooze):
            return Snoozed(delay_s=decision.delay_s)
        info = _cause_of(decision, self._limits, redact)
        if isinstance(decision, Reject):
            detail = _truncate(decision.reason)
            deliberate = type(decision) is not PermanentFailure
            return Rejected(Reason.REJECTED, detail, info, REJECTED_BY, deliberate=deliberate)
        delay = decision.delay if isinstance(decision, Retry) else None
        if delay is None:
            return self._retry(info, attempt_info)
        try:
            seconds = check_delay(delay, "Retry(delay)", self._limits)
        except InvalidOption as invalid:
            # Record the invalid delay as the error and use the policy's delay.
            return self._retry(describe_error(invalid, self._limits), attempt_info)
        return self._retry(info, attempt_info, seconds)

    def _retry(
        self, info: ErrorInfo | None, attempt_info: AttemptInfo, delay_s: float | None = None
    ) -> Nack | Rejected:
        limit = attempt_info.max_attempts
        if limit and attempt_info.attempt >= limit:
            detail = f"attempt {attempt_info.attempt} of {limit} failed"
            return Rejected(Reason.MAX_ATTEMPTS, detail, info, REJECTED_BY)
        if self.policy.too_old(attempt_info.age_s):
            detail = (
                f"failed {attempt_info.age_s:.0f} seconds after it was put, which exceeds "
                f"max_age={self.policy.max_age:g}"
            )
            return Rejected(Reason.AGE, detail, info, REJECTED_BY)
        if delay_s is None:
            delay_s = self.policy.delay(attempt_info.attempt, self._rng)
        return Nack(info, delay_s)


def gives_up_on_timeout(policy: RetryPolicy) -> bool:
    """Return whether a timeout is final. `retry_on` does not apply to timeouts."""
    return issubclass(TimeoutError, policy.give_up_on)


def returned_decision(value: object) -> DeliveryOutcome | None:
    """Return the decision that a handler has returned as an instance or a class."""
    if isinstance(value, type) and issubclass(value, DeliveryOutcome):
        return None if issubclass(value, Snooze) else value()  # a snooze needs its delay
    return value if isinstance(value, DeliveryOutcome) else None


def decision_in(error: BaseException) -> DeliveryOutcome | None:
    """Return the decision raised, also from a group that contains nothing else."""
    if isinstance(error, DeliveryOutcome):
        return error
    if not isinstance(error, BaseExceptionGroup):
        return None
    found = [decision_in(each) for each in error.exceptions]
    if None in found:
        return None
    failures = [each for each in found if not isinstance(each, Snooze)]
    if not failures:
        return snooze_in(error)
    return next((each for each in failures if isinstance(each, Reject)), failures[0])


def reported_error(error: BaseException) -> BaseException:
    """Return the cause of `raise Retry() from cause`, or else the error itself."""
    return (error.__cause__ or error) if isinstance(error, Retry) else error


def describe_error(
    error: BaseException, limits: Limits = LIMITS, redact: Redact | None = None
) -> ErrorInfo:
    """Return a size-limited ErrorInfo for any exception. Never raises.

    The result must still be redacted; see `error_parts` for the use of `redact`.
    """
    try:
        parts = error_parts(error, limits.error_bytes, safe_redactor(redact))
        return ErrorInfo.capped(*parts, limit=limits.error_bytes)
    except BaseException:  # noqa: BLE001 - its __str__ may raise even SystemExit
        return ErrorInfo.capped(type(error).__qualname__, "<exception str() failed>")


def check_delay(delay: str | float | timedelta, what: str, limits: Limits) -> float:
    """Parse a delay into seconds. `what` is the argument name used in InvalidOption."""
    seconds = parse_duration(delay, what)
    if seconds > (longest := raised_only(limits).delay_max_s):
        raise invalid_value(what, delay, f"at most {longest:g} seconds", delay_limit_hint(delay))
    return seconds


def _cause_of(
    decision: DeliveryOutcome, limits: Limits, redact: Redact | None
) -> ErrorInfo | None:
    """Describe the exception that caused a decision, or else where the decision was raised."""
    cause = decision.__cause__ or decision.__context__
    if cause is not None:
        return describe_error(cause, limits, redact)
    return describe_error(decision, limits) if decision.__traceback__ is not None else None


def _truncate(text: object) -> str:
    try:
        whole = text if isinstance(text, str) else str(text)
    except BaseException:  # noqa: BLE001 - __str__ may raise anything
        whole = f"<unprintable {type(text).__qualname__}>"
    short = whole if len(whole) <= _DETAIL_CHARS else f"{whole[:_DETAIL_CHARS]}…"
    return short.encode("utf-8", "backslashreplace").decode()  # Escapes lone surrogates.
