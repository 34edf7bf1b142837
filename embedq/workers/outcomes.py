"""TODO."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final

from embedq.broker.dispositions import ACK, Disposition, Nack, Rejected
from embedq.clock import parse_duration
from embedq.decisions import DeliveryOutcome, Reject, Retry
from embedq.errors import InvalidOption, InvalidPayload, short_repr
from embedq.lifecycle import Outcome, Reason
from embedq.limits import LIMITS
from embedq.message import ErrorInfo
from embedq.policy import RetryPolicy, Rng

#: Characters of a reason that are kept; the error beside it has the rest.
_DETAIL_CHARS: Final = 500
#: Who decided, as dead letters show it.
REJECTED_BY: Final = "consumer"


@dataclass(frozen=True, slots=True)
class AttemptInfo:
    """The delivery that is being judged: which attempt of how many, and how old the message is.

    `max_attempts` 0 is endless; `age_s` is the time since the put, in seconds.
    """

    attempt: int
    max_attempts: int
    age_s: float


class OutcomePolicy:
    """Applies one retry policy. `rng` draws the jitter."""

    def __init__(self, policy: RetryPolicy, rng: Rng | None = None) -> None:
        self.policy = policy
        self._rng = rng or random.SystemRandom()

    def returned(self, value: object, attempt_info: AttemptInfo) -> Disposition:
        """Judge what a handler returned: Retry and Reject decide, anything else is ignored."""
        if isinstance(value, DeliveryOutcome):
            return self._decided(value, attempt_info)
        if isinstance(value, type) and issubclass(value, DeliveryOutcome):
            return self._decided(value(), attempt_info)
        return ACK

    def raised(self, error: BaseException, attempt_info: AttemptInfo) -> Disposition:
        """Judge an exception that left a handler.

        SystemExit, KeyboardInterrupt and their kind are failures of the message like any other:
        a handler does not end the process it runs in.
        """
        decision = _decision_in(error)
        if decision is not None:
            return self._decided(decision, attempt_info)
        info = describe_error(error)
        gives_up = isinstance(error, Exception) and self.policy.gives_up(error)
        if gives_up:
            detail = f"{info.type} is not tried again: {info.message}"
            return Rejected(Reason.REJECTED, _truncate(detail), info, REJECTED_BY)
        return self._retry(info, attempt_info)

    def undecodable(self, error: InvalidPayload) -> Disposition:
        """Judge a body that is not what the handler asks for: it never will be."""
        return Rejected(
            Reason.UNDECODABLE, _truncate(error.message), describe_error(error), REJECTED_BY
        )

    def timed_out(self, seconds: float, attempt_info: AttemptInfo) -> Disposition:
        """Judge a handler that has run for longer than its timeout."""
        info = ErrorInfo.capped("Timeout", f"the handler ran for longer than {seconds:g} seconds")
        return replace(self._retry(info, attempt_info), outcome=Outcome.TIMED_OUT)

    def _decided(self, decision: DeliveryOutcome, attempt_info: AttemptInfo) -> Disposition:
        info = _cause_of(decision)
        if isinstance(decision, Reject):
            return Rejected(Reason.REJECTED, _truncate(decision.reason), info, REJECTED_BY)
        delay = decision.delay if isinstance(decision, Retry) else None
        if delay is None:
            return self._retry(info, attempt_info)
        try:
            seconds = check_delay(delay, "Retry(delay)")
        except InvalidOption as invalid:
            # The wish cannot be granted, the message must not suffer for it: the policy decides.
            return self._retry(describe_error(invalid), attempt_info)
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
                f"it failed {attempt_info.age_s:.0f} seconds after it was put, max_age is "
                f"{self.policy.max_age:g}"
            )
            return Rejected(Reason.AGE, detail, info, REJECTED_BY)
        if delay_s is None:
            delay_s = self.policy.delay(attempt_info.attempt, self._rng)
        return Nack(info, delay_s)


def _decision_in(error: BaseException) -> DeliveryOutcome | None:
    """Return the decision that was raised, also by tasks of a group if all of them decided."""
    if isinstance(error, DeliveryOutcome):
        return error
    if not isinstance(error, BaseExceptionGroup):
        return None
    found = [_decision_in(each) for each in error.exceptions]
    if None in found:
        return None
    return next((each for each in found if isinstance(each, Reject)), found[0])


def describe_error(error: BaseException) -> ErrorInfo:
    """Return a small ErrorInfo for any exception, whatever its own code does when asked."""
    try:
        return ErrorInfo.from_exception(error)
    except BaseException:  # noqa: BLE001 - its __str__ may raise even SystemExit
        return ErrorInfo.capped(type(error).__qualname__, "<its text cannot be made>")


def check_delay(delay: str | float | timedelta, what: str) -> float:
    """Return a delay in seconds. Raises InvalidOption, naming it as `what`."""
    seconds = parse_duration(delay, what)
    if seconds > LIMITS.delay_max_s:
        raise InvalidOption(
            f"{what}={short_repr(delay)} is more than {LIMITS.delay_max_s:g} seconds",
            argument=what,
        )
    return seconds


def _cause_of(decision: DeliveryOutcome) -> ErrorInfo | None:
    """Return what led to a decision: the exception it was raised from, or where it was raised."""
    cause = decision.__cause__ or decision.__context__
    if cause is not None:
        return describe_error(cause)
    return describe_error(decision) if decision.__traceback__ is not None else None


def _truncate(text: object) -> str:
    try:
        whole = text if isinstance(text, str) else str(text)
    except BaseException:  # noqa: BLE001 - as in describe()
        whole = f"<a {type(text).__qualname__} without a text>"
    short = whole if len(whole) <= _DETAIL_CHARS else f"{whole[:_DETAIL_CHARS]}…"
    return short.encode("utf-8", "backslashreplace").decode()  # a lone surrogate is no text
