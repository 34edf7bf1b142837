"""Parsers for the times, paths, attempt limits and message identifiers that commands accept."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta, tzinfo
from typing import Any, Final

import click

from embedq.cli.options import parse_seconds
from embedq.clock import SystemClock
from embedq.errors import InvalidOption, invalid_value, short_repr
from embedq.limits import LIMITS
from embedq.support.textfile import expand_path

_NUMBER: Final = re.compile(r"[0-9]+(\.[0-9]+)?")
_COMPACT_DATE: Final = re.compile(r"20[0-9]{6}")
#: September 2001 onwards. A smaller number, such as 0300, was not meant as a timestamp.
_TIMESTAMP: Final = re.compile(r"[1-9][0-9]{9}(\.[0-9]+)?")
_TIME_OF_DAY: Final = re.compile(r"([0-9]{1,2})((?::[0-9]{2}){1,2}(?:Z|[+-][0-9:]{2,5})?)")
_MESSAGE_NUMBER: Final = re.compile("[1-9][0-9]{0,17}")
_MAX_AGE: Final = timedelta(days=365_000)
_TIME_FORMS: Final = (
    "2027-01-31, 2027-01-31T08:00 (local time), 2027-01-31T08:00Z or a Unix timestamp in seconds"
)


class UserPath(click.Path):
    """A path argument that expands `~`, which shells leave unchanged in `--file=~/data`."""

    def convert(
        self,
        value: str | os.PathLike[str],
        param: click.Parameter | None,
        ctx: click.Context | None,
    ) -> Any:  # noqa: ANN401
        """Expand and validate the path."""
        if os.fspath(value).startswith(("~", "$")):
            value = str(expand_path(value))
        return super().convert(value, param, ctx)


def parse_time(text: str, name: str, zone: tzinfo | None = None) -> datetime:
    """Parse an ISO 8601 date or time, or a Unix timestamp.

    A time without an offset is in `zone`, which by default is the zone of this machine.
    """
    value = _normalized(text)
    with suppress(ValueError, OverflowError, OSError):  # Windows has no local time before 1970
        if _TIMESTAMP.fullmatch(value):
            return datetime.fromtimestamp(float(value), UTC)
        if _COMPACT_DATE.fullmatch(value) or not _NUMBER.fullmatch(value):
            parsed = datetime.fromisoformat(value.replace("/", "-"))
            if zone is not None and parsed.tzinfo is None:
                return parsed.replace(tzinfo=zone)
            return parsed.astimezone()
    raise InvalidOption(
        f"{name} must be a date with an optional time, got {short_repr(text)}",
        hint=f"use {_TIME_FORMS}",
        argument=name.lstrip("-"),
    )


def _normalized(text: str) -> str:
    return re.sub(r" ?(UTC|GMT)$", "Z", text.strip().upper())


def _now() -> datetime:
    return datetime.fromtimestamp(SystemClock().time(), UTC)


def _time_of_day(text: str | None) -> time | None:
    """Parse a time without a date, such as 6:00 or 22:00Z, or return None."""
    if match := _TIME_OF_DAY.fullmatch(_normalized(text or "")):
        with suppress(ValueError):
            return time.fromisoformat(f"{match[1]:0>2}{match[2]}")
    return None


def _occurrences(of_day: time, near: datetime) -> list[datetime]:
    """Return the moments at which clocks show a time of day, in the days around `near`."""
    moments = []
    for days in range(-2, 3):
        wall = datetime.combine(near.date() + timedelta(days), of_day)
        first, second = wall.astimezone(), wall.replace(fold=1).astimezone()
        # They differ if daylight saving time repeats the time or, in reverse order, skips it.
        moments += [first, second] if first < second else [max(first, second)]
    return moments


def parse_period(since: str | None, until: str | None) -> dict[str, datetime | timedelta | None]:
    """Parse --since and --until. A time of day in --until is never before the start."""
    start, end = parse_time_or_age(since, "--since"), parse_time_or_age(until, "--until")
    if start is not None and (of_day := _time_of_day(until)):
        after = start if isinstance(start, datetime) else _now() - start
        if isinstance(end, datetime) and end <= after:
            end = min(each for each in _occurrences(of_day, after) if each > after)
    return {"since": start, "until": end}


def parse_time_or_age(text: str | None, name: str) -> datetime | timedelta | None:
    """Parse a time as `parse_time` does, or a duration before now. None is returned unchanged.

    A time of day, such as 22:00, means its most recent occurrence.
    """
    if text is None:
        return None
    if of_day := _time_of_day(text):
        now = _now()
        return max(each for each in _occurrences(of_day, now) if each <= now)
    with suppress(InvalidOption):
        return parse_time(text, name)
    # A mistyped date or a timestamp in milliseconds must not select everything.
    if not _COMPACT_DATE.fullmatch(text):
        with suppress(InvalidOption, OverflowError):
            age = timedelta(seconds=parse_seconds(text, name))
            if age <= _MAX_AGE:
                return age
    hint = f"use 1h for an hour ago, 22:00 for the most recent 22:00, or {_TIME_FORMS}"
    raise invalid_value(name, text, "a time or a duration", hint)


def is_unlimited(value: object) -> bool:
    """Return True for the words that stand for "no limit" in options and configuration files."""
    return isinstance(value, str) and value.strip().lower() in {"endless", "unlimited"}


def parse_attempts(value: object, name: str) -> int | None:
    """Parse an attempt limit. None means unlimited."""
    if is_unlimited(value):
        return None
    with suppress(ValueError):
        attempts = int(str(value))
        if 1 <= attempts <= LIMITS.attempts_max:
            return attempts
    raise InvalidOption(
        f"{name} must be an integer from 1 to {LIMITS.attempts_max}, got {short_repr(value)}",
        hint="use 'endless' for unlimited attempts",
        argument="max_attempts",
    )


def parse_identifier(text: str) -> int | str:
    """Return a number from the NO column of a listing as an int, and a message id as a str."""
    value = text.strip().lower()
    return int(value) if _MESSAGE_NUMBER.fullmatch(value) else value
