"""Dispositions: the ways in which a consumer can settle a delivery."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from embedq.errors import InvalidOption, short_repr
from embedq.lifecycle import Outcome, Reason
from embedq.message import ErrorInfo

#: Who has rejected a message by its id where nobody is named.
BY_ID: Final = "settle_by_id"


@dataclass(frozen=True, slots=True)
class Ack:
    """The message is done."""


@dataclass(frozen=True, slots=True)
class Nack:
    """The attempt failed: again after `delay_s` seconds, or dead without attempts left.

    `tail`: again at once instead, behind all that wait now (a message with an ordering key keeps
    its place).
    """

    error: ErrorInfo | None = None
    delay_s: float = 0.0
    outcome: Outcome = Outcome.FAILED
    tail: bool = False


@dataclass(frozen=True, slots=True)
class Rejected:
    """Dead now, whatever attempts are left. `by`: who decided."""

    reason: Reason = Reason.REJECTED
    detail: str = ""
    error: ErrorInfo | None = None
    by: str = ""
    outcome: Outcome = Outcome.FAILED


@dataclass(frozen=True, slots=True)
class Released:
    """Given back as if it had never been delivered; with `tail` behind all that wait now."""

    tail: bool = False


Disposition = Ack | Nack | Rejected | Released
ACK: Final = Ack()
RELEASED: Final = Released()
RELEASED_TO_TAIL: Final = Released(tail=True)


def parse_disposition(how: object, reason: str = "", by: str = BY_ID) -> Disposition:
    """Return how a message is settled by its id. Raises InvalidOption."""
    dispositions: dict[object, Disposition] = {
        "ack": ACK,
        "nack": Nack(),
        "reject": Rejected(detail=reason, by=by),
        "release": RELEASED,
    }
    disposition = dispositions.get(how) if isinstance(how, str) else None
    if disposition is None:
        raise InvalidOption(
            f"how={short_repr(how)} is no way to settle",
            hint=f"it is one of {', '.join(map(str, dispositions))}",
            argument="how",
        )
    return disposition
