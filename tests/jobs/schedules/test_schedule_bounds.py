"""Schedules with a start or an end."""

import math
from datetime import UTC, date, datetime, timedelta, timezone

import msgspec
import pytest

from embedq import Broker, InvalidOption, current_job
from embedq.broker.jobs.schedules import TICK_HEADER
from embedq.cli.exits import Exit
from embedq.testing import Sandbox
from tests.cli.conftest import Command

NOW = datetime(2027, 1, 4, 12, tzinfo=UTC)
HOUR = timedelta(hours=1)
PAST = datetime(2020, 1, 1, tzinfo=UTC)


def hour(number):
    return NOW + number * HOUR


def tick() -> datetime | None:
    return current_job().scheduled_at


def declare(broker, **options):
    broker.schedule(name="s", **options)(broker.job(tick, name="tick"))


def set_at_run_time(broker, **options):
    broker.jobs.set_schedule("s", broker.job(tick, name="tick"), **options)


@pytest.fixture(params=[declare, set_at_run_time])
def create(request):
    return request.param


@pytest.fixture
def clock(clock):
    clock.advance(-clock.time() % 3600)
    return clock


@pytest.fixture
def after(clock):
    """Return the time that is some hours after the start of the test."""
    start = datetime.fromtimestamp(clock.time(), UTC)
    return lambda hours: start + hours * HOUR


def run_due(*brokers):
    return sum(broker.jobs.scheduler.run_due() for broker in brokers)


def results(broker):
    return [broker.get_job(job.id).result() for job in reversed(broker.jobs.list())]


@pytest.mark.parametrize(
    ("options", "hours"),
    [
        ({"every": "2h", "start": hour(1.5), "end": hour(5.5)}, [1.5, 3.5, 5.5]),
        ({"cron": "@hourly", "start": hour(2), "end": hour(4)}, [2, 3, 4]),
        ({"cron": "@hourly", "start": hour(2.001), "end": hour(3.999)}, [3]),
        ({"every": "2h", "end": hour(5).timestamp()}, [2, 4]),
        ({"every": "4h", "start": int(hour(3).timestamp())}, [3, 7]),
        ({"every": "4h", "start": hour(-101), "catch_up": "all"}, [3, 7]),
        ({"every": "1d", "start": datetime(1969, 1, 1, 13, tzinfo=UTC)}, [1]),
        ({"every": "1h", "start": hour(2).astimezone(timezone(HOUR)), "end": hour(2)}, [2]),
        ({"cron": "@hourly", "start": hour(-9), "end": hour(-1), "catch_up": "all"}, []),
    ],
)
def test_ticks_are_within_the_inclusive_bounds(sandbox_storage, create, options, hours):
    broker = Broker("q.db")
    with Sandbox(NOW) as sandbox:
        create(broker, **options)
        with broker:
            sandbox.advance("10h")
            assert results(broker) == [hour(each) for each in hours]
            assert broker.jobs.get_schedule("s").ended == ("end" in options)


@pytest.mark.parametrize("argument", ["start", "end"])
@pytest.mark.parametrize(
    "value",
    [
        NOW.replace(tzinfo=None),
        date(2027, 1, 4),
        "2027-01-04",
        HOUR,
        True,
        math.nan,
        math.inf,
        2e12,
    ],
)
def test_invalid_time_is_refused(idle, create, argument, value):
    with pytest.raises(InvalidOption) as raised:
        create(idle, every="1h", **{argument: value})
    assert raised.value.details["argument"] == argument
    assert idle.jobs.schedules() == []


def test_end_before_start_is_refused(idle, create):
    with pytest.raises(InvalidOption) as raised:
        create(idle, every="1h", start=hour(2), end=hour(1))
    assert raised.value.details["argument"] == "end"


@pytest.mark.parametrize("timing", [{"every": "1h"}, {"cron": "@hourly", "tz": "Asia/Tokyo"}])
@pytest.mark.parametrize(
    ("bounds", "ended"),
    [
        (
            {"start": datetime.min.replace(tzinfo=UTC), "end": datetime.max.replace(tzinfo=UTC)},
            False,
        ),
        ({"start": datetime.max.replace(tzinfo=UTC)}, False),
        ({"start": -1e300, "end": 0}, True),
    ],
)
def test_extreme_times_are_accepted(idle, create, timing, bounds, ended):
    create(idle, **timing, **bounds)
    assert run_due(idle) == 0
    assert idle.jobs.get_schedule("s").ended == ended


def test_future_start_is_the_next_run_and_is_not_overdue(idle, clock, after, create):
    start = after(20_000.25) + timedelta(milliseconds=7)
    create(idle, every="1h", start=start)
    run_due(idle)
    clock.advance(5 * 3600)
    status = idle.jobs.get_schedule("s")
    assert (status.expression, status.start, status.end) == ("every 1h", start, None)
    assert (status.next_run, status.overdue, status.ended) == (start, False, False)


@pytest.mark.parametrize(
    ("catch_up", "now", "count"),
    [("all", 9, 3), ("latest", 9, 1), ("skip", 9, 0), ("skip", 4.01, 1)],
)
def test_missed_ticks_follow_catch_up_after_the_end(
    idle, clock, after, create, *, catch_up, now, count
):
    create(idle, cron="@hourly", start=after(2), end=after(4), catch_up=catch_up)
    run_due(idle)
    clock.advance(now * 3600)
    status = idle.jobs.get_schedule("s")
    assert (status.ended, status.overdue, status.next_run) == (True, False, None)
    assert [run_due(idle), run_due(idle)] == [count, 0]
    assert idle.jobs.scheduler.next_due() is None


@pytest.mark.parametrize(("overlap", "count"), [("allow", 2), ("skip", 1)])
def test_overlap_applies_to_the_last_tick(idle, clock, after, create, overlap, count):
    create(idle, every="1h", start=after(1), end=after(2.5), overlap=overlap)
    for _ in range(2):
        run_due(idle)
        clock.advance(3600)
    run_due(idle)
    assert len(idle.jobs.list()) == count
    assert idle.jobs.get_schedule("s").ended  # no tick remains, although the end is ahead


@pytest.mark.parametrize(("pause", "resume", "hours"), [(0, 3.5, [4, 5]), (3.5, 7, [2, 3])])
def test_pause_across_a_bound_skips_its_ticks(create, pause, resume, hours):
    broker = Broker("q.db")
    with Sandbox(NOW) as sandbox:
        create(broker, every="1h", start=hour(2), end=hour(5), catch_up="all")
        with broker:
            sandbox.advance(hour(pause))
            broker.jobs.pause_schedule("s")
            sandbox.advance(hour(resume))
            broker.jobs.resume_schedule("s")
            sandbox.advance("5h")
            assert results(broker) == [hour(each) for each in hours]


@pytest.mark.parametrize(
    ("old", "new", "hours"),
    [
        ((-9, 9), (-9, 9), [1, 2, 3]),
        ((-9, 9), (-9, 99), [1, 2, 3]),
        ((-9, 1), (-9, 99), [1, 2, 3]),
        ((-9, 9), (-9, 2), [1, 2]),
        ((-9, 9), (-9, 0), []),
        ((-9, 9), (2, 9), [2, 3]),
        ((2, 9), (-9, 9), [2, 3]),
        ((5, 9), (-9, 9), []),  # no tick was missed
        ((-9, 0), (-9, 99), []),  # the schedule had ended
        ((-9, 9), (-8.5, 9), []),  # the ticks have moved
    ],
)
def test_restart_keeps_the_missed_ticks_within_new_bounds(
    idle, path, clock, after, create, *, old, new, hours
):
    create(
        idle, every="1h", start=after(old[0]), end=after(old[1]), catch_up="all", overlap="allow"
    )
    run_due(idle)
    idle.stop()
    clock.advance(3 * 3600)
    restarted = Broker(path, clock=clock)
    try:
        start, end = map(after, new)
        create(restarted, every="1h", start=start, end=end, catch_up="all", overlap="allow")
        assert [run_due(restarted), run_due(restarted)] == [len(hours), 0]
        ticks = [int(each.headers[TICK_HEADER]) for each in restarted.queue("tick").peek()]
        assert ticks == [after(each).timestamp() * 1000 for each in hours]
    finally:
        restarted.stop()


def test_tick_of_old_code_does_not_hide_the_end(idle, path, clock, after):
    declare(idle, every="1h")
    run_due(idle)
    new = Broker(path, clock=clock)
    try:
        declare(new, every="1h", end=after(1.5))
        run_due(new)
        clock.advance(3600)
        assert run_due(idle, new) == 1
        assert new.jobs.get_schedule("s").ended
    finally:
        new.stop()


def test_last_tick_of_old_code_does_not_end_an_extended_schedule(idle, path, clock, after):
    declare(idle, every="1h", end=after(1))
    run_due(idle)
    new = Broker(path, clock=clock)
    try:
        declare(new, every="1h")
        run_due(new)
        clock.advance(3600)
        assert run_due(idle, new) == 1
        assert new.jobs.get_schedule("s").next_run == after(2)
    finally:
        new.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    "timing",
    [{"every": "1h", "end": PAST}, {"cron": "* 2 * 3 0#2", "tz": "America/New_York"}],
    ids=["ended", "never matches"],
)
def test_latest_declaration_prevails_after_a_failover_without_a_next_tick(path, timing):
    old = Broker(path, role="client")
    new = Broker(path, role="client")
    declare(old, every="1h")
    declare(new, **timing)
    try:
        for _ in ("first host", "next host"):
            with Broker(path, role="host") as host:
                host.wait_until_served()
                for client in (old, new):
                    client.stats()  # waits for the connection
                    run_due(client)
                status = host.jobs.get_schedule("s")
                assert (status.next_run, status.end) == (None, timing.get("end"))
    finally:
        old.stop()
        new.stop()


@pytest.mark.parametrize(
    ("bounds", "suffix"),
    [
        ({}, ""),
        (
            {"start": PAST, "end": 4e9 + 0.5},
            " from 2020-01-01T00:00:00Z until 2096-10-02T07:06:40.500Z",
        ),
    ],
)
def test_stored_form(idle, create, bounds, suffix):
    create(idle, cron="@daily", **bounds)
    run_due(idle)
    (data,) = idle.backend.store.query(
        lambda db: db.execute("SELECT definition FROM schedule").fetchone()
    )
    stored = msgspec.msgpack.decode(data)
    assert list(stored) == ["job", "queue", "expression", "tz", "catch_up", "overlap", "message"]
    assert stored["expression"] == f"0 0 * * *{suffix}"


@pytest.mark.parametrize("has_host", [False, True])
def test_commands_set_bounds_and_list_an_ended_schedule(path, has_host):
    embedq = Command(path)
    host = Broker(path)
    try:
        host.queue("jobs").stats()
        if not has_host:
            host.stop()
        set_s = ("schedules", "set", "s", "tick", "--queue", "jobs", "--every", "7d")
        status = embedq.json(*set_s, "--start", "2090-01-03T09:00+01:00")
        assert status["next_run"] == status["start"]
        assert datetime.fromisoformat(status["start"]) == datetime(2090, 1, 3, 8, tzinfo=UTC)
        assert "has ended" in embedq.ok(*set_s, "--end", "2020-01-01T00:00Z")
        for invalid in (["--start", "soon"], ["--start", "2021-01-01", "--end", "2020-01-01"]):
            assert embedq(*set_s, *invalid).exit_code == Exit.USAGE
        row = embedq.ok("schedules", "list").splitlines()[1]
        assert "every 7d until 2020-01-01T00:00:00Z" in row
        assert row.endswith("ended")
        (status,) = embedq.json("schedules", "list")["schedules"]
        assert (status["ended"], status["overdue"], status["next_run"]) == (True, False, None)
        assert "overdue" not in embedq("doctor").output
    finally:
        host.stop()
