"""Schedules and backfills agree with a brute-force clock at every kind of clock change."""

from bisect import bisect_right
from datetime import datetime

import pytest

from embedq import Broker
from embedq.broker.jobs.timetable import Timetable
from tests.jobs.schedules.clock_changes import DAY, HOUR, clock_changes, expected_ticks


def ms(text):
    return int(datetime.fromisoformat(text).timestamp()) * 1000


def expressions(change, readings):
    """Return fixed and wildcard expressions for the local times on both sides of a change."""
    local = dict(readings)
    before = local[change.at - 60]
    after = local[change.at]
    next_hour = (before.hour + 1) % 24
    return [
        "*/20 * * * *",
        "0 */6 * * *",
        f"*/15 {after.hour} * * *",
        f"15,45 */30 {before.hour},{next_hour} * * *",
        f"0 */20 {after.hour} * * {after.isoweekday() % 7}",
        f"{before.minute} {before.hour} * * *",
        f"0,15,50 {before.hour},{next_hour},{after.hour} * * *",
        f"*/30 10 {next_hour},{after.hour} * * *",
        f"{after.second} {after.minute} {after.hour} * * {after.isoweekday() % 7}",
    ]


@pytest.mark.slow
def test_changes_include_the_unusual_kinds():
    shifts = {change.shift for change in clock_changes()}
    assert shifts >= {HOUR // 2, -HOUR // 2, HOUR, -HOUR, 2 * HOUR, -2 * HOUR, -3 * HOUR, DAY}
    assert {change.zone for change in clock_changes()} & {"Pacific/Chatham", "NZ-CHAT"}


@pytest.mark.slow
def test_ticks_are_those_of_the_clock_wherever_the_search_starts():
    for change in clock_changes():
        readings = change.readings()
        start = readings[0][0] * 1000
        end = readings[-1][0] * 1000
        edges = [(change.at + change.shift * sign) * 1000 for sign in (-1, 0, 1)]
        starts = [*range(start, end, 2_345_678), *edges, *(edge - 1 for edge in edges)]
        for expression in expressions(change, readings):
            case = (change, expression)
            expected = expected_ticks(expression, readings)
            timetable = Timetable(expression, None, change.zone)
            assert list(timetable.between(start, end)) == expected, case
            if not expression.endswith("*"):  # the search skips days to reach this one
                assert timetable.latest(start - 3 * DAY * 1000, end, 99) == expected, case
            for after in starts:
                later = expected[bisect_right(expected, after) :]
                tick = timetable.next(after)
                assert tick == later[0] if later else tick > end, (case, after)


@pytest.mark.slow
@pytest.mark.parametrize("cron", ["*/45 */2 * * *", "15 10 0,1,2,3,23 * * *"])
def test_running_schedule_and_backfill_have_the_ticks_of_the_clock(clock, cron):
    for change in clock_changes():
        readings = change.readings()
        start = readings[0][0]
        end = readings[-1][0]
        expected = expected_ticks(cron, readings)
        clock.jump(start - 1 - clock.time())
        broker = Broker(":memory:", clock=clock)
        try:
            job = broker.job(lambda: None, name="report")
            broker.schedule(cron, tz=change.zone, name="declared")(job)
            broker.jobs.set_schedule("set", job, cron, tz=change.zone)
            broker.jobs.scheduler.run_due()
            while (due := broker.jobs.scheduler.next_due()) <= end * 1000:
                clock.jump(due / 1000 - clock.time())
                assert broker.jobs.scheduler.run_due() == 2, change
            broker.jobs.backfill_schedule("set", start, end)
            ticks = [int(job.headers["embedq-tick"]) for job in broker.jobs.list(limit=1000)]
        finally:
            broker.stop()
        assert ticks[::-1] == sorted(expected * 2) + expected, change


@pytest.mark.parametrize(
    ("cron", "zone", "after", "expected"),
    [
        ("* 3 * * *", "Pacific/Chatham", "2026-04-05T03:44+13:45", "2026-04-05T03:00+12:45"),
        ("0 */6 * * *", "Australia/Lord_Howe", "2026-04-05T00:00+11", "2026-04-05T06:00+10:30"),
        ("0 0 1 * * sun", "America/Santiago", "2027-08-30T00:00-04", "2027-09-05T01:00-03"),
        ("0 30 2 * * *", "Europe/Berlin", "2027-10-31T02:30+02", "2027-11-01T02:30+01"),
        ("0 30 2 * * *", "Europe/Berlin", "2027-03-28T00:00+01", "2027-03-28T03:00+02"),
    ],
)
def test_next_tick_at_a_clock_change(cron, zone, after, expected):
    assert Timetable(cron, None, zone).next(ms(after)) == ms(expected)


def test_wildcard_that_matches_only_skipped_times_has_no_tick():
    timetable = Timetable("* * 2 * 3 sun#2", None, "America/New_York")
    assert timetable.next(ms("2026-01-01T00:00Z")) is None


@pytest.mark.parametrize("zone", ["UTC", "Pacific/Kiritimati", "America/New_York"])
def test_ticks_end_with_the_year_9999(zone):
    assert Timetable("0 0 1 1 *", None, zone).next(ms("9999-12-31T23:00Z")) is None
