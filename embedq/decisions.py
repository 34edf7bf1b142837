"""`Retry` and `Reject`: exceptions with which a handler settles its message."""

from collections.abc import Iterable
from datetime import timedelta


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


class Reject(DeliveryOutcome):
    """Dead-letter the message immediately, even if it has attempts left.

    Args:
        reason: An explanation, stored with the dead letter.
    """

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
