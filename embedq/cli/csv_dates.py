"""Parsing of the dates in a CSV file. An invalid date raises ValueError."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, date, datetime, time
from functools import lru_cache
from typing import Final

from embedq.errors import InvalidOption

#: The orders in which a date such as 01/02/2027 can be read, and their names.
ORDERS: Final = {"day": "the day first", "month": "the month first"}

_MONTH_NAMES: Final = (
    "january february march april may june july august september october november december"
)
_MONTHS: Final = {
    spelling: number
    for number, name in enumerate(_MONTH_NAMES.split(), 1)
    for spelling in (name, name[:3], str(number), f"{number:02}")
}
_MIDNIGHT: Final = r"(?:(?:t|,?\s+)(?:0?0:00(?::00(?:\.0+)?)?z?|12:00(?::00)?\s?am))?"
_UNORDERED: Final = (
    r"(?P<year>\d{4})[-/.](?P<month>\d\d?)[-/.](?P<day>\d\d?)",
    r"(?P<year>\d{4})(?P<month>\d\d)(?P<day>\d\d)",
    r"(?P<day>\d\d?)[-/ ](?P<month>[a-z]+)[-/ ](?P<year>\d{4})",
    r"(?P<month>[a-z]+) (?P<day>\d\d?),? (?P<year>\d{4})",
)
#: The formats by order. A two-digit year is absent, because its century is unknown.
_FORMATS: Final = {
    first: [
        re.compile(pattern + _MIDNIGHT)
        for pattern in (
            *_UNORDERED,
            rf"(?P<{first}>\d\d?)[-/.](?P<{second}>\d\d?)[-/.](?P<year>\d{{4}})",
        )
    ]
    for first, second in (("day", "month"), ("month", "day"))
}
#: The directives for the day, the month and the year. `strptime` has a default for each.
_REQUIRED_DIRECTIVES: Final = ({"%d"}, {"%m", "%b", "%B"}, {"%Y", "%y"})
_ADJACENT_NUMBERS: Final = re.compile(r"%[dmYy]%[dmYy]")


def check_date_format(date_format: str) -> None:
    """Refuse a --date-format that does not determine a date."""
    if not _is_date_format(date_format):
        raise InvalidOption(
            "--date-format must be a strptime format with a day, a month and a year, "
            f"got {date_format!r}",
            hint='for a date such as 31.01.2027, use "%d.%m.%Y"',
            argument="date_format",
        )


@lru_cache(maxsize=4096)
def to_date(text: str, date_format: str) -> str:
    """Return a date as YYYY-MM-DD. `date_format` is one of `ORDERS` or a `strptime` format."""
    if date_format not in ORDERS:
        return _parse(text, date_format).isoformat()
    for pattern in _FORMATS[date_format]:
        if match := pattern.fullmatch(text.lower()):
            with suppress(KeyError, ValueError):
                day = date(int(match["year"]), _MONTHS[match["month"]], int(match["day"]))
                return day.isoformat()
    raise ValueError("expected a valid date with a four-digit year and no time of day")


def _is_date_format(date_format: str) -> bool:
    directives = set(re.findall("%.", date_format))
    try:
        example = datetime(2027, 1, 31, tzinfo=UTC).strftime(date_format)
        datetime.strptime(example, date_format)  # noqa: DTZ007
    except (ValueError, re.error):  # an unknown or a repeated directive
        return False
    return all(directives & each for each in _REQUIRED_DIRECTIVES)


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
