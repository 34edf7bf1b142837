"""The kinds of clock change in the time zone database, and a brute-force model of cron."""

from bisect import bisect_left
from datetime import datetime, timedelta
from functools import cache
from itertools import pairwise
from typing import NamedTuple
from zoneinfo import ZoneInfo, _zoneinfo, available_timezones

HOUR = 3600
DAY = 24 * HOUR
#: Every tick of the tested expressions, and every change since 1970, is on a multiple of this.
STEP_S = 15


class Change(NamedTuple):
    """At the Unix time `at`, the clocks of `zone` move by `shift` seconds."""

    at: int
    zone: str
    shift: int

    def readings(self):
        """Return each Unix time around the change, with the reading of the local clock."""
        zone = ZoneInfo(self.zone)
        margin = abs(self.shift) + 2 * HOUR
        times = range(self.at - margin, self.at + margin, STEP_S)
        return [(at, datetime.fromtimestamp(at, zone).replace(tzinfo=None)) for at in times]


def _offset(zone, at):
    return int(datetime.fromtimestamp(at, zone).utcoffset().total_seconds())


def _transitions(name):
    """Yield the transitions that a zone's file lists, and a year of those of its final rule."""
    # Only the Python implementation of ZoneInfo exposes the list.
    listed = [at for at in _zoneinfo.ZoneInfo(name)._trans_utc if at > 7 * DAY]
    yield from listed
    zone = ZoneInfo(name)
    last = max(listed, default=0)
    for start, end in pairwise(range(last, last + 400 * DAY, 20 * DAY)):
        if (offset := _offset(zone, end)) != _offset(zone, start):
            period = range(start, end)
            yield start + bisect_left(period, True, key=lambda at: _offset(zone, at) == offset)


@cache
def clock_changes():
    """Return a change since 1970 for each local time of day and shift, oldest first."""
    kinds = {}
    for name in sorted(available_timezones()):
        zone = ZoneInfo(name)
        for at in _transitions(name):
            before = _offset(zone, at - 1)
            if shift := _offset(zone, at) - before:
                kinds.setdefault(((at + before) % DAY, shift), Change(at, name, shift))
    return sorted(kinds.values())


def _values(field, size):
    if field.startswith("*"):
        return set(range(0, size, int(field[2:] or 1)))
    return set(map(int, field.split(",")))


def expected_ticks(expression, readings):
    """Return the ticks, in milliseconds, of an observer who compares each reading with the fields.

    The day of the month and the month must be `*`.
    """
    second, minute, hour, _, _, weekday = ["0", *expression.split()][-6:]
    seconds = _values(second, 60)
    minutes = _values(minute, 60)
    hours = _values(hour, 24)
    weekdays = _values(weekday, 7)

    def matches(local):
        return (
            local.second in seconds
            and local.minute in minutes
            and local.hour in hours
            and local.isoweekday() % 7 in weekdays
        )

    if "*" in minute + hour:
        return [at * 1000 for at, local in readings if matches(local)]
    # A fixed time runs when the clock first reaches or passes it.
    step = timedelta(seconds=STEP_S)
    reached = readings[0][1] - step
    ticks = []
    for at, local in readings:
        is_due = False
        while reached < local:
            reached += step
            is_due |= matches(reached)
        if is_due:
            ticks.append(at * 1000)
    return ticks
