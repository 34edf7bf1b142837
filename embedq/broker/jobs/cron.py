"""Map the local times of a cron expression to instants, which are whole Unix seconds.

cronsim receives only naive times, because it mishandles clock changes that are not on the hour.
"""

from __future__ import annotations

from bisect import bisect_left
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final

from cronsim import CronSim

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND: Final = timedelta(seconds=1)
#: Ends the search if the clock skips every match. cronsim has the same limit for one match.
_SEARCH_YEARS: Final = 50


class Cron:
    """A valid cron expression in a time zone.

    A fixed hour and minute run once: in the first pass if the clock repeats that time, and at the
    change if the clock skips it. A wildcard in either field runs whenever the clock matches.
    """

    def __init__(self, expression: str, zone: tzinfo) -> None:
        self._expression = expression
        self._zone = zone
        minute, hour = expression.split()[-5:-3]
        self._is_fixed = not (minute.startswith("*") or hour.startswith("*"))

    def next(self, after: int) -> int | None:
        """Return the first tick later than `after`, or None if there is none."""
        try:
            return self._next(after)
        except OverflowError:  # there are no ticks after the year 9999
            return None

    def _next(self, after: int) -> int | None:
        local = self._local(after)
        first, second = self._instants(local)
        if first == second:
            return self._search(local, after)
        # The clock shows this time twice, and moves back at `change`.
        change = self._change(first, second)
        if self._is_fixed:
            return self._search(self._local(min(after, change - 1)), after)
        tick = self._search(local, after)
        if after >= change or (tick is not None and tick < change):
            return tick
        return self._search(self._local(change) - _SECOND, change - 1)

    def _search(self, start: datetime, after: int) -> int | None:
        """Return the tick, later than `after`, of the first local time after `start` with one."""
        last_year = start.year + _SEARCH_YEARS
        while start.year <= last_year and (local := next(CronSim(self._expression, start), None)):
            first, second = self._instants(local)
            if first <= second:
                return first if first > after else second
            change = self._change(second, first)
            if self._is_fixed:
                return change
            start = self._local(change) - _SECOND
        return None

    def _local(self, instant: int) -> datetime:
        return self._aware(instant).replace(tzinfo=None)

    def _aware(self, instant: int) -> datetime:
        return (_EPOCH + instant * _SECOND).astimezone(self._zone)

    def _instants(self, local: datetime) -> tuple[int, int]:
        """Return a local time's instants with the UTC offsets before and after a clock change.

        They are equal if the clock shows that time once, and in descending order if it skips it.
        """
        first = local.replace(tzinfo=self._zone, fold=0)
        return int(first.timestamp()), int(first.replace(fold=1).timestamp())

    def _change(self, before: int, after: int) -> int:
        """Return the instant in (before, after] at which the UTC offset changes."""
        offset = self._aware(after).utcoffset()
        return before + bisect_left(
            range(before, after), True, key=lambda each: self._aware(each).utcoffset() == offset
        )
