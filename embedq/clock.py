"""The system clock, a virtual clock for tests, and duration parsing."""

import math
import re
import time as os_time
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Final, Protocol

from embedq.errors import InvalidOption, invalid_value
from embedq.support.locks import new_lock

_UNIT_SECONDS: Final = {
    name: seconds
    for seconds, names in (
        (604_800.0, "w week weeks"),
        (86_400.0, "d day days"),
        (3_600.0, "h hr hrs hour hours"),
        (60.0, "m min mins minute minutes"),
        (1.0, "s sec secs second seconds"),
        (0.001, "ms millisecond milliseconds"),
    )
    for name in names.split()
}
_FLOAT_S_MAX: Final = 1e300
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_TERM: Final = re.compile(r"([0-9]{1,18}(?:\.[0-9]{1,9})?) ?([A-Za-z]{1,12}) ?")


class Clock(Protocol):
    """The only source of time in embedq."""

    def time(self) -> float:
        """Return the Unix time in seconds. The value can jump in either direction."""

    def monotonic(self) -> float:
        """Return seconds from a clock that never goes back. Leases use this clock."""


class SystemClock:
    """The clocks of the operating system."""

    __slots__ = ()

    # Bound directly: a wrapping method would double the cost of a call made for every message.
    time = staticmethod(os_time.time)
    monotonic = staticmethod(os_time.monotonic)

    def __repr__(self) -> str:
        return "SystemClock()"


class VirtualClock:
    """A thread-safe clock that only moves when a test advances it."""

    __slots__ = ("_lock", "_monotonic", "_wall")

    def __init__(self, start: float = 1_700_000_000.0) -> None:
        """Start the wall clock at `start` seconds; the monotonic clock starts at 1000."""
        self._lock = new_lock()
        self._wall = float(start)
        # Far from the wall time, so that code that confuses the two clocks fails its tests.
        self._monotonic = 1000.0

    def time(self) -> float:
        """Return the virtual Unix time in seconds."""
        with self._lock:
            return self._wall

    def monotonic(self) -> float:
        """Return the virtual monotonic time in seconds."""
        with self._lock:
            return self._monotonic

    def advance(self, seconds: float) -> None:
        """Move both clocks forward. Raises InvalidOption if `seconds` is negative."""
        if not 0 <= seconds < math.inf:
            msg = f"seconds must be finite and not negative, got {seconds!r}"
            raise InvalidOption(msg, hint="use jump() to move the wall clock back")
        with self._lock:
            self._wall += seconds
            self._monotonic += seconds

    def jump(self, seconds: float) -> None:
        """Move only the wall clock, in either direction, as NTP or an administrator would."""
        with self._lock:
            self._wall += seconds

    def __repr__(self) -> str:
        return f"VirtualClock(time={self.time()}, monotonic={self.monotonic()})"


def to_ms(seconds: float) -> int:
    """Convert seconds to the nearest whole number of milliseconds, without overflowing."""
    return round(seconds * 1000) if abs(seconds) < _FLOAT_S_MAX else int(seconds) * 1000


def from_ms(ms: int) -> datetime:
    """Convert Unix milliseconds to a datetime in UTC, limited to the range of `datetime`.

    On Windows, `datetime.fromtimestamp` rejects times before 1970 and after the year 3000.
    """
    try:
        return _EPOCH + timedelta(milliseconds=ms)
    except OverflowError:  # `datetime.max` is rounded up, and is even later in western time zones
        return datetime.max.replace(tzinfo=UTC) if ms > 0 else datetime.min.replace(tzinfo=UTC)


def unix_seconds(value: datetime | float, what: str) -> float:
    """Convert a timezone-aware datetime or a Unix timestamp to seconds. Raises InvalidOption."""
    if isinstance(value, datetime):
        if value.tzinfo is None:
            raise InvalidOption(
                f"{what} must be timezone-aware, got {value.isoformat()}",
                hint="use datetime.now(UTC), or set tzinfo",
                argument=what,
            )
        return value.timestamp()
    if type(value) is int or (type(value) is float and math.isfinite(value)):
        return value
    raise invalid_value(what, value, "a timezone-aware datetime or a Unix timestamp")


def parse_duration(value: str | float | timedelta, what: str) -> float:
    """Convert a duration to seconds.

    Args:
        value: A number of seconds, a timedelta, or text such as "200ms", "5min", "1h 30m" or "1w".
            Units are case-insensitive and go from largest to smallest.
        what: The name of the argument, for error messages.

    Raises:
        InvalidOption: The value is negative or is not a duration.
    """
    seconds: float | None = None
    if isinstance(value, str):
        seconds = _parse_text(value)
    elif isinstance(value, timedelta):
        seconds = value.total_seconds()
    elif type(value) in (int, float):  # not bool
        try:
            seconds = float(value)
        except OverflowError:
            seconds = math.inf
    if seconds is None or not 0 <= seconds < math.inf:
        raise _invalid_duration(value, what)
    return seconds


# Cached, because applications pass the same few durations with every message.
@lru_cache(maxsize=256)
def _parse_text(text: str) -> float | None:
    text = text.strip()
    terms: list[float] = []
    position, previous = 0, math.inf
    while match := _TERM.match(text, position):
        unit = _UNIT_SECONDS.get(match[2].lower(), math.inf)
        # A lone "1M" could mean a minute or a month.
        if unit >= previous or (match[2] == "M" and match[0] == text):
            return None
        terms.append(float(match[1]) * unit)
        position, previous = match.end(), unit
    return math.fsum(terms) if terms and position == len(text) else None


def _invalid_duration(value: object, what: str) -> InvalidOption:
    hint = 'use a number with a unit, such as "200ms", "30s", "5min", "1h 30m" or "7d"'
    return invalid_value(what, value, "a duration of zero or more", hint)
