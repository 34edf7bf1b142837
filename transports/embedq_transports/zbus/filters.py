"""Tag filters.

A semicolon separates alternatives and a dot separates segments. `*` matches one segment and `#`
matches the rest.
"""

from __future__ import annotations

from typing import Final

MAX_FILTER_BYTES: Final = 127


class BadFilter(ValueError):
    """A tag filter is invalid."""


class Filter:
    """A tag filter. An empty filter matches every message."""

    __slots__ = ("_alternatives", "text")

    def __init__(self, text: str) -> None:
        """Parse a filter. Raises BadFilter if it is too long."""
        if len(text.encode("utf-8", "surrogatepass")) > MAX_FILTER_BYTES:
            raise BadFilter(f"filter must be at most {MAX_FILTER_BYTES} bytes")
        self.text = text
        self._alternatives = [part.split(".") for part in text.split(";") if part]

    def matches(self, tag: str | None) -> bool:
        """Return whether a tag matches. Only an empty filter matches an untagged message."""
        if not self._alternatives:
            return True
        if tag is None:
            return False
        segments = tag.split(".")
        return any(_matches(pattern, segments) for pattern in self._alternatives)


def _matches(pattern: list[str], segments: list[str]) -> bool:
    """Match one alternative. `#` matches zero or more remaining segments."""
    for at, expected in enumerate(pattern):
        if expected == "#":
            return True
        if at == len(segments) or expected not in ("*", segments[at]):
            return False
    return len(pattern) == len(segments)
