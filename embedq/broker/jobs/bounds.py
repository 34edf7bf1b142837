"""The start and the end of a schedule, and their stored form.

They are stored in the expression, as in "every 7d from 2027-01-05T09:00:00Z".
"""

from __future__ import annotations

from datetime import datetime
from typing import Final

import msgspec

from embedq.clock import from_ms, to_ms, unix_seconds
from embedq.errors import InvalidOption, invalid_value
from embedq.storage.read.jobs import ScheduleDefinition

#: The range of `datetime`, in Unix milliseconds.
_EARLIEST: Final = -62_135_596_800_000
_LATEST: Final = 253_402_300_799_999


class Bounds(msgspec.Struct, frozen=True):
    """The earliest and the latest time of a tick. Both are inclusive, and None means no limit."""

    start_ms: int | None = None
    end_ms: int | None = None


UNBOUNDED: Final = Bounds()


def make_bounds(start: datetime | float | None, end: datetime | float | None) -> Bounds:
    """Validate the `start` and `end` of a schedule. Raises InvalidOption."""
    if start is not None and end is not None:
        return Bounds(*make_period(start, end))
    return Bounds(
        None if start is None else _time_ms(start, "start"),
        None if end is None else _time_ms(end, "end"),
    )


def make_period(start: datetime | float, end: datetime | float) -> tuple[int, int]:
    """Validate an inclusive period, and return it in Unix milliseconds. Raises InvalidOption."""
    start_ms = _time_ms(start, "start")
    end_ms = _time_ms(end, "end")
    if end_ms < start_ms:
        raise InvalidOption(
            f"end ({format_time(end_ms)}) must not be before start ({format_time(start_ms)})",
            hint="pass a later end or an earlier start",
            argument="end",
        )
    return start_ms, end_ms


def _time_ms(value: datetime | float, argument: str) -> int:
    ms = to_ms(unix_seconds(value, argument))
    if ms > _LATEST and not isinstance(value, datetime):
        hint = "pass a Unix timestamp in seconds, not in milliseconds"
        raise invalid_value(argument, value, "a time before the year 10000", hint)
    return min(max(ms, _EARLIEST), _LATEST)


def format_time(ms: int) -> str:
    """Return a time as ISO 8601 in UTC. Stored expressions use this format."""
    text = from_ms(ms).isoformat(timespec="milliseconds" if ms % 1000 else "seconds")
    return text.replace("+00:00", "Z")


def with_bounds(definition: ScheduleDefinition, bounds: Bounds) -> ScheduleDefinition:
    """Return the definition to store. Without bounds, it is unchanged."""
    expression = definition.expression
    if bounds.start_ms is not None:
        expression += f" from {format_time(bounds.start_ms)}"
    if bounds.end_ms is not None:
        expression += f" until {format_time(bounds.end_ms)}"
    return msgspec.structs.replace(definition, expression=expression)


def split_bounds(stored: str) -> tuple[str, Bounds]:
    """Return the cron expression or interval of a stored expression, and its bounds.

    An expression with a damaged time is returned whole, so that it is listed but never runs.
    """
    rest, _, end = stored.partition(" until ")
    expression, _, start = rest.partition(" from ")
    try:
        return expression, Bounds(_parse_time(start), _parse_time(end))
    except ValueError:
        return stored, UNBOUNDED


def _parse_time(text: str) -> int | None:
    return to_ms(datetime.fromisoformat(text).timestamp()) if text else None
