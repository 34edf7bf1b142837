"""Translate the day fields of other cron dialects, for the hint of a refused expression."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

_GENERAL_HINT: Final = 'use "minute hour day month weekday", such as "0 3 * * *", or every="10m"'
_DAY_NAMES: Final = ("sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday")
_DAYS: Final = tuple(name[:3] for name in _DAY_NAMES)
_NUMBERS: Final = {str(n): n for n in range(8)} | {day: n for n, day in enumerate(_DAYS)}
#: The number of fields without the optional one for seconds.
_FIELD_COUNT: Final = 5


def cron_hint(cron: object, is_valid: Callable[[str], bool]) -> str:
    """Return a hint with an equivalent expression that `is_valid` accepts, or the general one."""
    fields = cron.split() if isinstance(cron, str) else []
    if len(fields) < _FIELD_COUNT:
        return _GENERAL_HINT
    if fields[-1] == "*" and "?" in {fields[-4], fields[-2]}:
        fields.pop()  # Quartz and AWS have a last field for the year.
    *times, day, month, weekday = fields
    has_question_mark = "?" in {day, weekday}
    has_numbers = re.search(r"(^|[,-])[0-9]", weekday) is not None
    day = "*" if day == "?" else day
    weekday = "*" if weekday == "?" else ",".join(map(_weekday_term, weekday.split(",")))
    expression = " ".join([*times, day, month, weekday])
    if not is_valid(expression):
        return _GENERAL_HINT
    hint = f'write "{expression}"'
    if has_question_mark and has_numbers:
        return f"{hint} if weekday 1 means Monday; in Quartz and AWS it is Sunday, so subtract 1"
    if not (day.startswith("*") or weekday.startswith("*")):
        return f"{hint}, which runs when either day field matches"
    return hint


def _weekday_term(term: str) -> str:
    """Abbreviate the names of days, and list the days of a range that wraps around the week."""
    term = re.sub(r"[A-Za-z]{3,}", _abbreviate, term)
    match = re.fullmatch(r"(\w+)-(\w+)(?:/([1-9][0-9]?))?", term)
    if match is None or match[1] not in _NUMBERS or match[2] not in _NUMBERS:
        return term
    first = _NUMBERS[match[1]]
    last = _NUMBERS[match[2]]
    step = int(match[3] or 1)
    if first <= last:
        return term
    week = len(_DAYS)
    days = [_DAYS[number % week] for number in range(first, last + week + 1, step)]
    return "sun-sat" if len(days) == week else ",".join(days)


def _abbreviate(word: re.Match[str]) -> str:
    text = word[0].lower()
    return text[:3] if any(name.startswith(text) for name in _DAY_NAMES) else word[0]
