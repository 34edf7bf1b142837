"""Parsing of the dates in a CSV file. The order of day and month is never guessed."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, date, datetime, time
from typing import Final

from embedq.errors import InvalidOption

_ISO_DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}|[0-9]{8}")
#: The directives for the day, the month and the year. `strptime` has a default for each.
_REQUIRED_DIRECTIVES: Final = ({"%d"}, {"%m", "%b", "%B"}, {"%Y", "%y"})
_ADJACENT_NUMBERS: Final = re.compile(r"%[dmYy]%[dmYy]")


class DateParser:
    """Parses ISO 8601 dates, or those in the `strptime` format of --date-format."""

    def __init__(self, date_format: str | None) -> None:
        if date_format is not None and not _is_date_format(date_format):
            raise InvalidOption(
                "--date-format must be a strptime format with a day, a month and a year, "
                f"got {date_format!r}",
                hint='for a date such as 31.01.2027, use "%d.%m.%Y"',
                argument="date_format",
            )
        self._format = date_format

    def to_iso(self, text: str) -> str:
        """Return a date as YYYY-MM-DD. Raises ValueError."""
        day = _parse_iso(text) if self._format is None else _parse(text, self._format)
        return day.isoformat()


def _is_date_format(date_format: str) -> bool:
    directives = set(re.findall("%.", date_format))
    try:
        example = datetime(2027, 1, 31, tzinfo=UTC).strftime(date_format)
        datetime.strptime(example, date_format)  # noqa: DTZ007
    except (ValueError, re.error):  # an unknown or a repeated directive
        return False
    return all(directives & each for each in _REQUIRED_DIRECTIVES)


def _parse_iso(text: str) -> date:
    if _ISO_DATE.fullmatch(text):
        with suppress(ValueError):
            return date.fromisoformat(text)
    raise ValueError("expected a valid date in the form YYYY-MM-DD")


def _parse(text: str, date_format: str) -> date:
    try:
        moment = datetime.strptime(text, date_format)  # noqa: DTZ007
    except ValueError:
        raise ValueError(f"expected a valid date in the format {date_format!r}") from None
    if moment.time() != time.min:
        raise ValueError("expected a date without a time of day")
    # With %d%m%Y, 1112027 could be 1 November or 11 January.
    if _ADJACENT_NUMBERS.search(date_format) and len(text) < len(moment.strftime(date_format)):
        raise ValueError("expected leading zeros in a date without separators")
    return moment.date()
