"""`Retry` and `Reject`: exceptions with which a handler settles its message."""

from datetime import timedelta


class DeliveryOutcome(Exception):
    """Base class of the exceptions that a handler raises or returns to settle its message.

    This is not an `EmbedqError`, so `except EmbedqError` in a handler does not catch it.
    """


class Retry(DeliveryOutcome):
    """Fail this attempt and retry the message, if it has attempts left.

    Args:
        delay: Time until the next attempt. By default, the retry policy decides.
    """

    def __init__(self, delay: str | float | timedelta | None = None) -> None:
        super().__init__(delay)
        self.delay = delay


class Reject(DeliveryOutcome):
    """Dead-letter the message immediately, even if it has attempts left.

    Args:
        reason: An explanation, stored with the dead letter.
    """

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
