"""Encode the position of a message that was requeued at the tail.

The position (`place`) is a new seq, so it sorts after earlier puts and before later ones. It is
stored with the priority as a negative number in `delivery.due`, which needs no extra column or
index.
"""

from __future__ import annotations

from typing import Final

from embedq.limits import LIMITS

_PLACE_BITS: Final = 56
_PLACE_MASK: Final = (1 << _PLACE_BITS) - 1
_BASE: Final = -(1 << 62)

#: A (due, seq) cursor that sorts before all tail positions, including damaged ones.
START: Final = (-(1 << 63), -1)


def due_of(priority: int, place: int) -> int:
    """Encode a tail position. The result sorts by descending priority, then by `place`."""
    return _BASE + ((LIMITS.priority_max - priority) << _PLACE_BITS | place)


def priority_of(due: int) -> int:
    """Return the priority of an encoded tail position."""
    level = LIMITS.priority_max - ((due - _BASE) >> _PLACE_BITS)
    return min(max(level, 0), LIMITS.priority_max)  # clamp damaged values


def place_of(due: int) -> int:
    """Return the seq of an encoded tail position."""
    return (due - _BASE) & _PLACE_MASK


def is_place(due: int | None) -> bool:
    """Return whether `due` is a tail position rather than a time."""
    return due is not None and due < 0
