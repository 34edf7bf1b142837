"""Compute the ticks of cron expressions and fixed intervals, in Unix milliseconds."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime, tzinfo
from itertools import count, islice, takewhile
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from embedq.broker.jobs.bounds import UNBOUNDED, Bounds, split_bounds
from embedq.broker.jobs.cron import Cron
from embedq.clock import parse_duration, to_ms
from embedq.errors import InvalidOption, invalid_value, short_repr
from embedq.limits import LIMITS
from embedq.names import plain_str
from embedq.policy import Duration
from embedq.storage.read.jobs import MISSED_AFTER_MS

#: The number of missed ticks that `catch_up="all"` enqueues at most.
CATCH_UP_MAX: Final = 1_000
_INTERVAL_MIN_S: Final = 0.1
_ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}
_UNITS: Final = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms"))
#: The name of each cron field, the number of its values, and its unit in `every=`.
_FIELDS: Final = (
    ("second", 60, "s"),
    ("minute", 60, "m"),
    ("hour", 24, "h"),
    ("day", 31, "d"),
    ("month", 12, ""),
    ("weekday", 7, "d"),
)


class Tick(NamedTuple):
    """A due tick, the one that follows it, and whether it is too late to be enqueued."""

    at: int
    following: int | None
    skip: bool


class Timetable:
    """A validated cron expression or interval. Raises InvalidOption.

    Intervals are counted from the start of `bounds`, or else from the Unix epoch, so that all
    processes compute the same ticks. `expression` does not include the bounds.
    """

    def __init__(
        self,
        cron: str | None,
        every: Duration | None,
        tz: str | ZoneInfo,
        bounds: Bounds = UNBOUNDED,
    ) -> None:
        if (cron is None) == (every is None):
            raise InvalidOption(
                "a schedule needs either a cron expression or every=",
                hint='write @broker.schedule("0 3 * * *") or @broker.schedule(every="10m")',
                argument="every",
            )
        if not isinstance(tz, str | tzinfo):
            raise invalid_value("tz", tz, "the name of a time zone or a ZoneInfo")
        self.tz = plain_str(str(tz))
        self.bounds = bounds
        self.zone = _zone(self.tz)
        self._interval = 0 if every is None else _interval_ms(every, self.tz)
        if self._interval:
            size, unit = next(each for each in _UNITS if self._interval % each[0] == 0)
            self.expression = f"every {self._interval // size}{unit}"
        else:
            self.expression = _checked_cron(cron)

    @classmethod
    def parse(cls, expression: str, tz: str) -> Timetable:
        """Return the timetable of a stored `expression`. Raises InvalidOption."""
        expression, bounds = split_bounds(expression)
        if expression.startswith("every "):
            return cls(None, expression.removeprefix("every "), tz, bounds)
        return cls(expression, None, tz, bounds)

    def check_steps(self) -> None:
        """Raise InvalidOption if a step exceeds its field. A stored schedule can have one."""
        parts = [] if self._interval else self.expression.split()
        for part, (name, size, unit) in zip(parts, _FIELDS[-len(parts) :], strict=False):
            for step in map(int, re.findall(r"/([0-9]+)", part)):
                if step > size:
                    advice = f'every="{step}{unit}"' if unit else f"a step of at most {size}"
                    raise InvalidOption(
                        f"invalid cron expression {short_repr(self.expression)}: the step {step} "
                        f"exceeds the {size} values of the {name} field, so it would match only "
                        f"the first {name} of its range",
                        hint=f"use {advice}",
                        argument="cron",
                    )

    def _after(self, after: int) -> Iterator[int]:
        """Return the ticks within the bounds that are later than `after`."""
        if self.bounds.start_ms is not None:
            after = max(after, self.bounds.start_ms - 1)
        ticks = self._interval_ticks(after) if self._interval else self._cron_ticks(after)
        end = self.bounds.end_ms
        return ticks if end is None else takewhile(lambda tick: tick <= end, ticks)

    def _interval_ticks(self, after: int) -> Iterator[int]:
        origin = self.bounds.start_ms or 0
        passed = (after - origin) // self._interval
        return count(origin + (passed + 1) * self._interval, self._interval)

    def _cron_ticks(self, after: int) -> Iterator[int]:
        cron = Cron(self.expression, self.zone)
        tick = cron.next(after // 1000)
        while tick is not None:
            yield tick * 1000
            tick = cron.next(tick)

    def next(self, after: int) -> int | None:
        """Return the first tick later than `after`, or None if there is none."""
        return next(self._after(after), None)

    def between(self, start: int, end: int) -> Iterator[int]:
        """Return the ticks from `start` to `end` inclusive, oldest first."""
        return takewhile(lambda tick: tick <= end, self._after(start - 1))

    def latest(self, after: int, until: int, limit: int) -> list[int]:
        """Return the last `limit` ticks in (after, until], oldest first."""
        if self.bounds.end_ms is not None:
            until = min(until, self.bounds.end_ms)
        # Search a growing window, because a long outage can span millions of ticks.
        window = 1_000
        while True:
            start = max(after, until - window)
            ticks = list(takewhile(lambda tick: tick <= until, self._after(start)))
            if len(ticks) >= limit or start == after:
                return ticks[-limit:]
            window *= 2

    def due(self, after: int, now: int, catch_up: str) -> list[Tick]:
        """Return the ticks after `after` that a `catch_up` policy handles at the time `now`."""
        return [
            Tick(at, self.next(at), skip=catch_up == "skip" and now - at > MISSED_AFTER_MS)
            for at in self.latest(after, now, CATCH_UP_MAX if catch_up == "all" else 1)
        ]


def _zone(name: str) -> tzinfo:
    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise InvalidOption(
            f"unknown time zone {short_repr(name)}",
            hint='use an IANA name such as "Europe/Paris"; some systems need the tzdata package',
            argument="tz",
        ) from None


def _interval_ms(every: Duration, tz: str) -> int:
    seconds = parse_duration(every, "every")
    if not _INTERVAL_MIN_S <= seconds <= LIMITS.delay_max_s:
        message = f"every must be between 100 ms and 365 days, got {short_repr(every)}"
        raise InvalidOption(message, argument="every")
    if tz != "UTC":
        hint = "use a cron expression to run at a local time"
        raise InvalidOption("tz cannot be used with every=", hint=hint, argument="tz")
    return to_ms(seconds)


def _checked_cron(cron: object) -> str:
    problem: str | None = "expected a string"
    if isinstance(cron, str):
        expression = " ".join(_ALIASES.get(cron, cron).split())
        if (problem := _cron_problem(expression)) is None:
            return expression
    from embedq.broker.jobs.cron_hints import cron_hint  # noqa: PLC0415  # lazy import

    raise InvalidOption(
        f"invalid cron expression {short_repr(cron)}: {problem}",
        hint=cron_hint(cron, lambda candidate: _cron_problem(candidate) is None),
        argument="cron",
    )


def _cron_problem(expression: str) -> str | None:
    """Return why an expression is invalid, or None."""
    try:
        matches = list(islice(CronSim(expression, datetime(2000, 1, 1)), 1))  # noqa: DTZ001
    except CronSimError as error:
        return str(error).lower()
    return None if matches else "it never matches"
