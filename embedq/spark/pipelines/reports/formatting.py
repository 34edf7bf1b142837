"""Format counts, percentages, durations and untrusted text for the report."""

from __future__ import annotations

from datetime import datetime
from typing import Final

from embedq.support.printable import escape_controls

#: Placeholder for a missing value.
ABSENT: Final = "–"
_NBSP: Final = "\N{NO-BREAK SPACE}"
_TEXT_MAX: Final = 400
_UNITS: Final = ((86_400, "d", 3600, "h"), (3600, "h", 60, "min"), (60, "min", 1, "s"))
_SPANS: Final = {1: "second", 10: "10 seconds", 60: "minute", 600: "10 minutes", 3600: "hour"}
_DAY_S: Final = 86_400


def count(value: int) -> str:
    """Format a number with thousands separators: "12,345"."""
    return f"{value:,}"


def share(part: float, whole: float) -> str:
    """Format a ratio as "12 %", "0.3 %" or "<0.1 %", or as "–" if `whole` is zero."""
    if not whole:
        return ABSENT
    percent = 100 * part / whole
    if 0 < percent < 0.1:  # noqa: PLR2004
        return f"<0.1{_NBSP}%"
    if 99.95 <= percent < 100:  # noqa: PLR2004  # would round to 100
        return f">99.9{_NBSP}%"
    has_digit = 0 < percent < 10 or 99 < percent < 100  # noqa: PLR2004
    return f"{percent:.1f}{_NBSP}%" if has_digit else f"{percent:.0f}{_NBSP}%"


def seconds(value: float | None) -> str:
    """Format a duration with up to two units: "3.4 ms", "2 min 5 s", "3 d 4 h"."""
    if value is None:
        return ABSENT
    if value < 0.9995:  # noqa: PLR2004  # larger values round up to the next unit
        return f"{_digits(value * 1000)}{_NBSP}ms"
    if value < 59.95:  # noqa: PLR2004
        return f"{_digits(value)}{_NBSP}s"
    for large, name, small, rest in _UNITS:
        if round(value) >= large:
            major, minor = divmod(round(value / small), large // small)
            whole = f"{major}{_NBSP}{name}"
            return f"{whole}{_NBSP}{minor}{_NBSP}{rest}" if minor else whole
    raise AssertionError(value)


def _digits(value: float) -> str:
    """Format a number below 1000 with up to three digits and no trailing zeros."""
    if value >= 100:  # noqa: PLR2004  # three digits
        return f"{value:.0f}"
    text = f"{value:.1f}" if value >= 10 else f"{value:.2f}"  # noqa: PLR2004
    return text.rstrip("0").rstrip(".")


def timestamp(value: datetime | None) -> str:
    """Format a timestamp as "2026-03-01 09:30:12"."""
    return ABSENT if value is None else f"{value:%Y-%m-%d %H:%M:%S}"


def span(length_s: int) -> str:
    """Name an interval length: "hour", "day", "2 weeks"."""
    if length_s in _SPANS:
        return _SPANS[length_s]
    days = length_s // _DAY_S
    if days % 7 == 0:
        return "week" if days == 7 else f"{days // 7} weeks"  # noqa: PLR2004  # a week
    return "day" if days == 1 else f"{days} days"


def text(value: str | None, limit: int = _TEXT_MAX) -> str:
    """Collapse untrusted text to one escaped line of at most `limit` characters."""
    if value is None:
        return ABSENT
    escaped = escape_controls(" ".join(value[: 2 * limit].split())[: limit + 1])
    return escaped if len(escaped) <= limit else f"{escaped[: limit - 1]}…"


def tail(value: str, limit: int) -> str:
    """Return the end of a multiline text, with control characters escaped."""
    escaped = escape_controls(value[-limit:], keep="\n")
    return escaped if len(value) <= limit else f"…{escaped}"
