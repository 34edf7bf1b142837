"""Backfills, which enqueue a schedule's job for past ticks."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from embedq import (
    Broker,
    InvalidOption,
    LimitExceeded,
    Limits,
    QueueFull,
    ScheduleNotFound,
    current_job,
)
from embedq.cli.exits import Exit
from embedq.testing import Sandbox
from tests.cli.conftest import Command
from tests.processes import TIMEOUT_S

NOW = datetime(2027, 1, 4, 12, tzinfo=UTC)


def hour(number):
    return NOW + timedelta(hours=number)


def load(table: str = "") -> tuple[str, datetime | None]:
    return table, current_job().scheduled_at


def ticks(handles):
    return [handle.result(TIMEOUT_S)[1] for handle in handles]


@pytest.fixture
def sandbox(sandbox_storage):
    with Sandbox(NOW) as sandbox:
        yield sandbox


@pytest.fixture
def app(sandbox):
    """A broker with the hourly schedule "s", and a limit of five calls in a batch."""
    broker = Broker("q.db", limits=Limits(batch_messages=5, batch_bytes=1 << 20))
    job = broker.job(load, name="load", queue="loads")
    broker.schedule("@hourly", name="s", args=["orders"], overlap="skip")(job)
    with broker:
        yield broker


def test_calls_have_their_ticks_and_leave_the_schedule_unchanged(app):
    app.jobs.run_schedule("s")  # an unfinished run
    app.jobs.pause_schedule("s")
    before = app.jobs.get_schedule("s")
    handles = app.jobs.backfill_schedule("s", hour(-4), NOW.timestamp())
    assert app.jobs.get_schedule("s") == before
    assert [each.result() for each in handles] == [("orders", hour(n)) for n in range(-4, 1)]
    assert [job.id for job in app.jobs.list(limit=5)] == [each.id for each in reversed(handles)]


def test_ticks_are_within_the_bounds_of_the_schedule(app):
    job = app.jobs.declared("load")
    app.jobs.set_schedule("past", job, every="2h", start=hour(-7.5), end=hour(-3))
    handles = app.jobs.backfill_schedule("past", 0, hour(9000))
    assert ticks(handles) == [hour(-7.5), hour(-5.5), hour(-3.5)]


def test_period_can_end_in_the_future_and_can_have_no_ticks(app):
    assert ticks(app.jobs.backfill_schedule("s", hour(-0.5), hour(0.9))) == [NOW]
    assert app.jobs.backfill_schedule("s", hour(-0.9), hour(-0.1)) == []


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("s", hour(-1), hour(1)), InvalidOption),
        (("s", hour(5), hour(5)), InvalidOption),
        (("s", hour(-1), hour(-2)), InvalidOption),
        (("s", None, NOW), InvalidOption),
        (("s", hour(-1), None), InvalidOption),
        (("s", hour(-1).replace(tzinfo=None), NOW), InvalidOption),
        (("s", hour(-5), NOW), LimitExceeded),
        (("other", hour(-1), NOW), ScheduleNotFound),
    ],
)
def test_refused_backfill_stores_nothing(app, arguments, error):
    with pytest.raises(error):
        app.jobs.backfill_schedule(*arguments)
    assert app.jobs.list() == []


@pytest.mark.parametrize("timing", [{"every": "100ms"}, {"cron": "* * * * * *"}])
def test_billions_of_ticks_are_refused_without_computing_them(app, timing):
    app.jobs.set_schedule("often", app.jobs.declared("load"), **timing)
    with pytest.raises(LimitExceeded) as raised:
        app.jobs.backfill_schedule("often", datetime.min.replace(tzinfo=UTC), NOW)
    assert raised.value.details["limit"] == "batch_messages"
    with pytest.raises(InvalidOption):
        app.jobs.backfill_schedule("often", 0, datetime.max.replace(tzinfo=UTC))


def test_calls_above_batch_bytes_are_refused(app):
    app.jobs.set_schedule("large", app.jobs.declared("load"), "@hourly", args=["x" * 400_000])
    with pytest.raises(LimitExceeded) as raised:
        app.jobs.backfill_schedule("large", hour(-2), NOW)
    assert raised.value.details["limit"] == "batch_bytes"


@pytest.mark.parametrize("first", [-3, -2])
def test_full_queue_stores_no_call(app, first):
    app.queue("loads", max_length=3)
    app.jobs.run_schedule("s")
    with pytest.raises(QueueFull):
        app.jobs.backfill_schedule("s", hour(first), NOW)
    assert len(app.jobs.list()) == 1
    assert ticks(app.jobs.backfill_schedule("s", hour(-1), NOW)) == [hour(-1), NOW]


def test_rate_of_the_job_applies(app, sandbox):
    job = app.job(load, name="limited", rate="1/m")
    app.jobs.set_schedule("limited", job, "@hourly")
    handles = app.jobs.backfill_schedule("limited", hour(-2), NOW)
    sandbox.advance("90s")
    assert [each.status().state == "succeeded" for each in handles] == [True, True, False]


@pytest.mark.parametrize(
    "options", [{"unique_key": "k"}, {"unique_key": "k", "debounce": 5}, {"ttl": 5}]
)
def test_schedule_cannot_have_options_that_would_drop_backfilled_calls(app, options):
    with pytest.raises(InvalidOption):
        app.jobs.set_schedule("keyed", app.jobs.declared("load").using(**options), "@hourly")


@pytest.mark.parametrize("is_async", [False, True])
def test_eager_sandbox_runs_the_calls(is_async):
    broker = Broker("q.db")
    broker.schedule("@hourly", name="s")(broker.job(load))
    with Sandbox(NOW, eager=True):
        if is_async:
            handles = asyncio.run(broker.jobs.abackfill_schedule("s", hour(-1), NOW))
        else:
            handles = broker.jobs.backfill_schedule("s", hour(-1), NOW)
        assert [each.status().state for each in handles] == ["succeeded"] * 2


@pytest.mark.slow
def test_client_sets_bounds_and_backfills(host_path, client_path):
    start = datetime(2020, 1, 1, 9, tzinfo=UTC)
    days = [start + timedelta(days=n) for n in range(3)]
    with Broker(host_path, role="host"), Broker(client_path, role="client") as client:
        job = client.job(load, name="load")
        client.schedule(every="1d", name="declared", start=start, end=days[-1])(job)
        assert client.jobs.set_schedule("set", job, every="1d", start=start, end=days[-1]).ended
        assert ticks(client.jobs.backfill_schedule("declared", 0, NOW)) == days
        assert ticks(asyncio.run(client.jobs.abackfill_schedule("set", 0, NOW))) == days


@pytest.mark.parametrize("has_host", [False, True])
def test_command(path, has_host):
    embedq = Command(path)
    broker = Broker(path)
    broker.jobs.set_schedule("s", broker.job(load), "0 4 * * *", tz="Europe/Paris")
    if not has_host:
        broker.stop()
    try:
        command = ("schedules", "backfill", "s", "--start", "2026-03-28T00:00Z", "--end")
        nights = ["2026-03-28T04:00:00+01:00", "2026-03-29T04:00:00+02:00"]
        assert embedq.ok(*command, "2026-03-30T00:00Z", "--dry-run").split() == nights
        listed = embedq.json(*command, "2026-03-30T00:00Z", "--dry-run")
        assert listed == {"schedule": "s", "ticks": nights}
        for flags in ([], ["--dry-run"]):
            assert embedq(*command, "2090-01-01", *flags).exit_code == Exit.USAGE
            unknown = embedq("schedules", "backfill", "t", *command[3:], "2026-04-01", *flags)
            assert unknown.exit_code == Exit.NOT_FOUND
        assert embedq.ok(*command, "2026-03-28T01:00Z") == ""
        assert embedq.json(*command, "2026-03-28T01:00Z") == {"schedule": "s", "ids": []}
        assert embedq.json("jobs", "list")["jobs"] == []
        ids = embedq.ok(*command, "2026-03-30T00:00Z").split()
        ids += embedq.json(*command, "2026-03-30T00:00Z")["ids"]
        with broker:
            handles = [broker.get_job(id) for id in ids]
            assert ticks(handles) == [datetime.fromisoformat(each) for each in nights] * 2
    finally:
        broker.stop()


def test_commands_read_a_time_without_an_offset_in_the_zone_of_the_schedule(path):
    embedq = Command(path)
    with Broker(path) as broker:
        broker.queue("jobs").stats()
        timetable = ("--queue", "jobs", "--cron", "0 3 * * *", "--tz", "Pacific/Kiritimati")
        status = embedq.json("schedules", "set", "s", "load", *timetable, "--start", "2026-01-01")
        assert datetime.fromisoformat(status["start"]) == datetime(2025, 12, 31, 10, tzinfo=UTC)
        command = ("schedules", "backfill", "s", "--start", "2026-01-05", "--end")
        listed = embedq.ok(*command, "2026-01-05T23:59", "--dry-run").split()
        assert listed == ["2026-01-05T03:00:00+14:00"]
        assert len(embedq.json(*command, "2026-01-05T03:00")["ids"]) == 1
