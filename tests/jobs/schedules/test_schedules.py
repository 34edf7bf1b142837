"""Schedules on a virtual clock."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from embedq import Broker, InvalidOption, ScheduleNotFound, current_job
from embedq.broker.jobs.timetable import Timetable
from tests.processes import TIMEOUT_S

HOUR = 3600


def report():
    return current_job().scheduled_at.timestamp()


def declare(broker, cron="@hourly", **options):
    broker.schedule(cron, **options)(broker.job(report, name="report"))
    broker.jobs.scheduler.run_due()
    return broker.jobs.scheduler


def ticks(broker):
    return sorted(int(job.headers["embedq-tick"]) // 1000 for job in broker.jobs.list(limit=1000))


@pytest.fixture(autouse=True)
def start(clock):
    clock.advance(-clock.time() % HOUR)
    return clock.time()


@pytest.mark.parametrize(
    ("cron", "tz", "day", "expected"),
    [
        ("30 2 * * *", "Europe/Paris", "2026-03-29", ["29 03:00+0200", "30 02:30+0200"]),
        ("30 2 * * *", "Europe/Paris", "2026-10-25", ["25 02:30+0200", "26 02:30+0100"]),
        ("30 2 * * *", "America/New_York", "2026-03-08", ["08 03:00-0400", "09 02:30-0400"]),
        ("30 1 * * *", "America/New_York", "2026-11-01", ["01 01:30-0400", "02 01:30-0500"]),
        ("0 12 29 2 *", "UTC", "2028-02-28", ["29 12:00+0000"]),
    ],
)
@pytest.mark.parametrize("step_s", [600, 2700, 24 * HOUR])
def test_daylight_saving_time_and_leap_day(idle, clock, *, cron, tz, day, expected, step_s):
    zone = ZoneInfo(tz)
    clock.jump(datetime.fromisoformat(day).replace(tzinfo=zone).timestamp() - clock.time())
    scheduler = declare(idle, cron, tz=tz)
    for _ in range(48 * HOUR // step_s):
        clock.advance(step_s)
        scheduler.run_due()
    assert [f"{datetime.fromtimestamp(t, zone):%d %H:%M%z}" for t in ticks(idle)] == expected


def test_leading_field_of_six_gives_the_seconds(idle, clock, start):
    scheduler = declare(idle, "10,40 * * * * *")
    for _ in range(8):
        clock.advance(10)
        scheduler.run_due()
    assert [tick - start for tick in ticks(idle)] == [10, 40, 70]


@pytest.mark.parametrize("cron", ["30 2 * * *", "0,30 2,3 * * *", "*/20 * * * *"])
@pytest.mark.parametrize("day", ["2026-03-29T00:00Z", "2026-10-25T00:00Z"])
def test_ticks_do_not_depend_on_when_a_process_looks(cron, day):
    timetable = Timetable(cron, None, "Europe/Paris")
    begin = int(datetime.fromisoformat(day).timestamp() - HOUR) * 1000
    expected = timetable.latest(begin, begin + 30 * HOUR * 1000, 1000)
    for now in range(begin, begin + 4 * HOUR * 1000, 300_000):
        assert timetable.next(now) == min(t for t in expected if t > now)
        assert timetable.latest(begin, now, 1) == [t for t in expected if t <= now][-1:]


@pytest.mark.parametrize(("policy", "hours"), [("latest", [3]), ("all", [1, 2, 3]), ("skip", [])])
def test_missed_ticks_after_a_restart(idle, path, clock, start, policy, hours):
    before = Broker(path, clock=clock)
    declare(before, catch_up=policy)
    before.stop()
    clock.advance(3.5 * HOUR)
    scheduler = declare(idle, catch_up=policy)
    clock.advance(0.5 * HOUR)
    scheduler.run_due()
    assert ticks(idle) == [start + HOUR * n for n in [*hours, 4]]


def test_burst_run_handles_missed_ticks(idle, clock):
    declare(idle)
    clock.advance(HOUR)
    idle.run(burst=True)
    assert [job.state for job in idle.jobs.list()] == ["succeeded"]


def test_catch_up_after_years_is_bounded():
    years = 10**11
    assert Timetable(None, 1, "UTC").latest(0, years, 2) == [years - 1000, years]
    assert len(Timetable("* * * * *", None, "UTC").latest(0, years, 1000)) == 1000


def test_tick_is_not_repeated_after_a_clock_change_or_by_a_late_process(idle, clock, start):
    scheduler = declare(idle)
    for seconds in (HOUR, -HOUR, HOUR, HOUR / 2):
        clock.jump(seconds)
        scheduler.run_due()
    assert not idle.backend.admin.schedule_tick("report", int(start + HOUR) * 1000, 0, skip=False)
    assert ticks(idle) == [start + HOUR]


def test_changed_expression_has_no_missed_ticks(idle, clock):
    declare(idle, "@yearly", catch_up="all")
    clock.advance(5 * HOUR)
    declare(idle, "@hourly", catch_up="all")
    assert ticks(idle) == []
    assert idle.jobs.schedules()[0].next_run.timestamp() == clock.time() + HOUR


def test_overlap_and_pause_skip_ticks(idle, clock):
    scheduler = declare(idle, overlap="skip")

    def tick():
        clock.advance(HOUR)
        return scheduler.run_due()

    assert [tick(), tick()] == [1, 0]
    idle.get_job(idle.jobs.schedules()[0].last_job_id).cancel()
    idle.jobs.pause_schedule("report")
    assert tick() == 0
    idle.jobs.resume_schedule("report")
    assert [scheduler.run_due(), tick()] == [0, 1]


def test_full_queue_delays_a_tick(idle, clock, start):
    queue = idle.queue("report", max_length=1)
    scheduler = declare(idle, catch_up="all")
    clock.advance(2 * HOUR)
    assert scheduler.run_due() == 1
    queue.purge()
    assert (scheduler.run_due(), ticks(idle)) == (1, [start + 2 * HOUR])


def test_schedule_removed_from_the_code_stops(idle, clock):
    scheduler = declare(idle)
    idle.job(report, name="report")
    clock.advance(2 * HOUR)
    assert (scheduler.run_due(), idle.jobs.schedules()[0].overdue) == (0, True)
    idle.jobs.remove_schedule("report")
    with pytest.raises(ScheduleNotFound):
        idle.jobs.run_schedule("report")


def test_manual_run_keeps_the_next_tick(idle, start):
    declare(idle)
    idle.start()
    assert idle.jobs.run_schedule("report").result(TIMEOUT_S) == start
    assert idle.jobs.schedules()[0].next_run.timestamp() == start + HOUR


@pytest.mark.parametrize(
    "options",
    [
        {"cron": "61 * * * *"},
        {"cron": "0 0 30 2 *"},
        {"cron": "10m"},
        {"cron": report},
        {"tz": "Paris"},
        {"every": "1m"},
        {"every": 0, "cron": None},
        {"catch_up": True},
        {"overlap": False},
    ],
)
def test_invalid_schedule_fails_at_declaration(idle, options):
    with pytest.raises(InvalidOption) as caught:
        declare(idle, **options)
    assert caught.value.details["argument"] in options


def test_schedule_checks_its_job(idle):
    with pytest.raises(InvalidOption, match=r"@broker\.job"):
        idle.schedule(every=1)(report)
    with pytest.raises(TypeError):
        declare(idle, args=[1])
