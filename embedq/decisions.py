"""`Retry`, `Snooze` and `Reject`: exceptions with which a handler settles its message."""

from collections.abc import Iterable
from datetime import timedelta

from embedq.clock import parse_duration
from embedq.errors import invalid_value
from embedq.limits import LIMITS


class DeliveryOutcome(Exception):
    """Base class of the exceptions that a handler raises or returns to settle its message.

    This is not an `EmbedqError`, so `except EmbedqError` in a handler does not catch it.
    """


class Retry(DeliveryOutcome):
    """Fail this attempt and retry the message, if it has attempts left.

    Args:
        delay: Time until the next attempt. By default, the retry policy decides.
        reopen: In a job, the names of failed steps that the next attempt runs again, even if
            their failure is final. A step whose error is being handled needs no entry.
    """

    reopen: tuple[str, ...] = ()

    def __init__(
        self, delay: str | float | timedelta | None = None, *, reopen: Iterable[str] = ()
    ) -> None:
        super().__init__(delay)
        self.delay = delay
        if reopen != ():
            self.reopen = _step_names(reopen)


def _step_names(reopen: object) -> tuple[str, ...]:
    if isinstance(reopen, Iterable) and not isinstance(reopen, str | bytes):
        names = tuple(reopen)
        if all(isinstance(name, str) for name in names):
            return names
    raise TypeError(f'reopen must be a list of step names, such as ["name"], got {reopen!r:.80}')


class Snooze(DeliveryOutcome):
    """Deliver the message again later, without using an attempt or storing a failure.

    If the function of a step raises it, only that step runs again.

    Args:
        delay: Time until the next delivery, at most 365 days. Zero means one millisecond.

    Raises:
        InvalidOption: The delay is invalid.
    """

    def __init__(self, delay: str | float | timedelta) -> None:
        super().__init__(delay)
        seconds = parse_duration(delay, "delay")
        if seconds > LIMITS.delay_max_s:  # a broker can only raise this limit
            expected = f"at most {LIMITS.delay_max_s:.0f} seconds"
            hint = "pass the time to wait instead of a timestamp"
            raise invalid_value("delay", delay, expected, hint)
        self.delay_s = max(seconds, 0.001)


def snooze_in(error: BaseException | None) -> Snooze | None:
    """Return the `Snooze` raised, or the longest one of a group that contains nothing else."""
    if not isinstance(error, BaseExceptionGroup):
        return error if isinstance(error, Snooze) else None
    found = [snooze for each in error.exceptions if (snooze := snooze_in(each))]
    if len(found) < len(error.exceptions):
        return None
    return max(found, key=lambda snooze: snooze.delay_s)


class Reject(DeliveryOutcome):
    """Dead-letter the message immediately, even if it has attempts left.

    Args:
        reason: An explanation, stored with the dead letter.
    """

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
