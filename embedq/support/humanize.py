"""Formatting of durations, timestamps, sizes and counts for display."""

from typing import Final

from embedq.clock import from_ms

#: Shown for a missing or unknown value.
ABSENT: Final = "–"

_UNITS: Final = (("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1))
_EXACT_BELOW_S: Final = 10
#: An aware `datetime` can be this far outside the range of times in UTC.
_ZONE_OFFSET_MAX_MS: Final = 86_400_000


def truncate(text: str, limit: int = 60) -> str:
    """Shorten `text` to `limit` characters, ending with an ellipsis."""
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


def age(seconds: float | None) -> str:
    """Format a duration with its two largest units: "3d 4h", "1m 5s", "0.4s"."""
    if seconds is None:
        return ABSENT
    if seconds < _EXACT_BELOW_S:
        return f"{max(0.0, seconds):.1f}s"
    left = int(seconds)
    parts: list[str] = []
    for unit, size in _UNITS:
        count, left = divmod(left, size)
        if count or parts:
            parts.append(f"{count}{unit}")
    return " ".join(parts[:2])


def elapsed(seconds: float | None) -> str:
    """Like `age`, but with milliseconds below one second: "12ms", "<1ms"."""
    if seconds is None or seconds >= 1:
        return age(seconds)
    return "<1ms" if seconds * 1000 < 1 else f"{seconds * 1000:.0f}ms"


def iso(ms: int | None) -> str | None:
    """Format a timestamp as ISO 8601 in UTC, with milliseconds."""
    if ms is None:
        return None
    moment = from_ms(ms)
    if abs(moment.timestamp() * 1000 - ms) > _ZONE_OFFSET_MAX_MS:  # as in a corrupt row
        return f"{ms} ms"
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def size(count: float) -> str:
    """Format a byte count: "512 B", "3.4 MiB"."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if abs(count) < 1024:  # noqa: PLR2004
            return f"{count:.0f} B" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} TiB"


def number(count: int | None) -> str:
    """Format a count with thousands separators."""
    return ABSENT if count is None else f"{count:,}"


def pluralize(count: int, noun: str) -> str:
    """Format a count with its noun: "1 message", "2,000 messages"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
