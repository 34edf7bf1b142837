"""The `since` and `until` arguments of the pipelines."""

from __future__ import annotations

import logging
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, NamedTuple

from embedq.clock import Clock, SystemClock
from embedq.errors import InvalidOption, short_repr

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

#: An absolute time, or a duration before now.
TimeBound = datetime | timedelta

_log = logging.getLogger("embedq.spark")


class Period(NamedTuple):
    """The times from `since` up to but excluding `until`, in ms. None is no limit."""

    since: int | None = None
    until: int | None = None

    @classmethod
    def of(
        cls, since: TimeBound | None, until: TimeBound | None, clock: Clock | None = None
    ) -> Period:
        """Validate the arguments and resolve durations. Raises InvalidOption."""
        now = datetime.fromtimestamp((clock or SystemClock()).time(), UTC)
        start, end = _ms("since", since, now), _ms("until", until, now)
        if start is not None and end is not None and start >= end:
            _log.warning(
                "the period is empty, because since=%r is not before until=%r", since, until
            )
        return cls(start, end)

    def overlaps(self, first: int, last: int) -> bool:
        """Return whether the period contains a time from `first` to `last`, inclusive."""
        return (self.since is None or self.since <= last) and (
            self.until is None or first < self.until
        )

    def filter(self, rows: DataFrame, column: str) -> DataFrame:
        """Return the rows whose timestamp `column` is in the period."""
        from pyspark.sql import functions as f  # noqa: PLC0415

        if self.since is not None:
            rows = rows.where(f.col(column) >= f.timestamp_millis(f.lit(self.since)))
        if self.until is not None:
            rows = rows.where(f.col(column) < f.timestamp_millis(f.lit(self.until)))
        return rows

    def read_options(self) -> dict[str, str]:
        """Return the read options that select the period in a database."""
        bounds = {"startingtimestamp": self.since, "endingtimestamp": self.until}
        return {name: str(ms) for name, ms in bounds.items() if ms is not None}


def _ms(name: str, value: object, now: datetime) -> int | None:
    if value is None:
        return None
    at = now - value if isinstance(value, timedelta) else value
    if not isinstance(at, datetime) or at.tzinfo is None:
        got = "a datetime without a time zone" if isinstance(at, datetime) else short_repr(value)
        raise InvalidOption(
            f"{name} must be a timezone-aware datetime or a timedelta, got {got}",
            hint="use datetime(2027, 1, 31, tzinfo=UTC), or timedelta(hours=1) for an hour ago",
            argument=name,
        )
    return max(round(at.timestamp() * 1000), 0)
