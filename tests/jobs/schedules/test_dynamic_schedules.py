"""Schedules that are set, changed and removed at run time."""

from datetime import UTC, datetime

import pytest

from embedq import Broker, InvalidOption, ScheduleNotFound, current_job
from embedq.cli.exits import Exit
from embedq.testing import Sandbox
from tests.cli.conftest import Command
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

HOUR = 3600


def digest(customer: int = 0) -> int:
    return customer


def declare(broker):
    return broker.job(digest, name="digest")


def run_due(*brokers):
    return sum(broker.jobs.scheduler.run_due() for broker in brokers)


def customers(broker):
    return sorted(job.args[0] for job in broker.jobs.list(limit=1000))


@pytest.fixture(autouse=True)
def on_the_hour(clock):
    clock.advance(-clock.time() % HOUR)


@pytest.fixture
def other(idle, path, clock):
    """A client of `idle`."""
    idle.queue("digest").stats()
    broker = Broker(path, clock=clock)
    yield broker
    broker.stop()


@pytest.mark.slow
def test_schedules_survive_their_process_and_tick_once_in_few_commits(idle, path, clock):
    before = Broker(path, clock=clock, durability="normal")
    job = declare(before)
    for n in range(450):
        before.jobs.set_schedule(f"customer-{n}", job, "@hourly", args=[n], overlap="skip")
    before.stop()
    declare(idle)
    assert run_due(idle) == 0
    clock.advance(HOUR)
    commits = idle.stats().commits
    assert [run_due(idle), run_due(idle)] == [450, 0]
    assert idle.stats().commits - commits < 10
    assert customers(idle) == list(range(450))
    clock.advance(HOUR)
    assert run_due(idle) == 0  # the previous runs are unfinished


def test_another_process_changes_and_removes_a_schedule(idle, other, clock):
    job = declare(other)
    other.jobs.set_schedule("s", job, every="1h", args=[1])
    clock.advance(HOUR)
    other.jobs.set_schedule("s", job, every="1h", args=[2])  # keeps the due tick
    assert run_due(idle, other) == 1
    status = other.jobs.set_schedule("s", job, "30 * * * *", args=[3])
    assert (status.dynamic, status.args) == (True, [3])
    assert status == idle.jobs.get_schedule("s")
    clock.advance(HOUR / 2)
    assert run_due(other, idle) == 1
    other.jobs.remove_schedule("s")
    clock.advance(HOUR)
    assert (run_due(idle, other), customers(idle), idle.jobs.schedules()) == (0, [2, 3], [])
    for method in (idle.jobs.get_schedule, idle.jobs.remove_schedule, idle.jobs.resume_schedule):
        with pytest.raises(ScheduleNotFound):
            method("s")


@pytest.mark.parametrize(("policy", "count"), [("latest", 1), ("all", 3), ("skip", 0)])
def test_missed_ticks(idle, clock, policy, count):
    idle.jobs.set_schedule("s", declare(idle), "@hourly", catch_up=policy)
    clock.advance(3.5 * HOUR)
    assert [run_due(idle), run_due(idle)] == [count, 0]
    assert not idle.jobs.get_schedule("s").overdue


def test_change_keeps_a_schedule_paused(idle, clock):
    job = declare(idle)
    idle.jobs.set_schedule("s", job, "@daily")
    idle.jobs.pause_schedule("s")
    idle.jobs.set_schedule("s", job, "@hourly", catch_up="all")
    clock.advance(HOUR)
    assert run_due(idle) == 0
    idle.jobs.resume_schedule("s")
    clock.advance(HOUR)
    assert run_due(idle) == 1


def test_full_queue_delays_only_its_own_schedules(idle, clock):
    full = idle.queue("digest", max_length=1)
    idle.jobs.set_schedule("a", declare(idle), "@hourly", catch_up="all")
    idle.jobs.set_schedule("b", idle.job(digest, name="free"), "@hourly", catch_up="all")
    clock.advance(3 * HOUR)
    assert run_due(idle) == 4
    for expected in (1, 1, 0):
        full.purge()
        assert run_due(idle) == expected


@pytest.mark.parametrize("paused", [False, True])
def test_removed_schedule_stops_in_every_process_that_declares_it(idle, other, clock, paused):
    for broker in (idle, other):
        broker.schedule("@hourly", name="s")(declare(broker))
    run_due(idle, other)
    if paused:
        idle.jobs.pause_schedule("s")
    idle.jobs.remove_schedule("s")
    for _ in range(2):
        clock.advance(HOUR)
        assert run_due(idle, other) == 0
    for broker in (other, idle):
        broker.stop()
    other.start()  # as the new host
    clock.advance(HOUR)
    assert (run_due(other), other.jobs.schedules()) == (0, [])


@pytest.mark.parametrize("paused", [False, True])
def test_new_process_restores_a_declared_schedule_as_it_was(idle, other, clock, paused):
    idle.schedule("@hourly", name="s", catch_up="all")(declare(idle))
    if paused:
        idle.jobs.pause_schedule("s")
    idle.jobs.remove_schedule("s")
    clock.advance(3 * HOUR)
    other.schedule("@hourly", name="s", catch_up="all")(declare(other))
    assert run_due(other) == 0
    clock.advance(HOUR)
    assert run_due(other, idle) == (not paused)


def test_schedule_that_another_process_removed_can_be_declared_again(idle, other, clock):
    job = declare(idle)
    idle.schedule(every="1m", name="s")(job)
    run_due(idle)
    with pytest.raises(InvalidOption, match="already exists"):
        idle.schedule(every="1h", name="s")(job)
    other.jobs.remove_schedule("s")
    idle.schedule(every="1h", name="s")(job)
    counts = []
    for seconds in (0, 60, HOUR):
        clock.advance(seconds)
        counts.append(run_due(idle))
    assert counts == [0, 0, 1]


def test_set_schedule_overrides_a_declaration(idle, other, clock):
    job = declare(idle)
    idle.schedule(every="1m", name="s", args=[1])(job)
    run_due(idle)
    idle.jobs.set_schedule("s", job, every="1h", args=[2])
    other.schedule(every="1m", name="s", args=[1])(declare(other))
    for seconds in (0, 60, HOUR):
        clock.advance(seconds)
        run_due(idle, other)
    idle.jobs.remove_schedule("s")
    clock.advance(HOUR)
    assert (run_due(idle, other), customers(idle)) == (0, [2])


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"cron": "x"}, InvalidOption),
        ({"job": digest}, InvalidOption),
        ({"args": [1, 2]}, TypeError),
    ],
)
def test_invalid_change_keeps_the_schedule(idle, options, error):
    valid = {"name": "s", "job": declare(idle), "cron": "@daily"}
    before = idle.jobs.set_schedule(**valid)
    with pytest.raises(error):
        idle.jobs.set_schedule(**valid | options)
    assert idle.jobs.schedules() == [before]


def test_virtual_time_runs_a_schedule_that_a_job_sets():
    with Sandbox(datetime(2030, 1, 1, tzinfo=UTC)) as sandbox:
        broker, hours = Broker("app.db"), []

        @broker.job
        def remind():
            hours.append(current_job().scheduled_at.hour)
            if len(hours) == 3:
                broker.jobs.remove_schedule("s")

        @broker.job
        def subscribe():
            broker.jobs.set_schedule("s", remind, "0 */2 * * *", tz="Europe/Paris")

        subscribe.enqueue()
        sandbox.advance("30d")
    assert hours == [1, 3, 5]


@pytest.mark.slow
def test_running_worker_runs_a_schedule_from_the_command_line(path):
    run = Command(path)
    with Broker(path) as broker:
        broker.job(digest, name="digest", queue="mail")
        arguments = ["schedules", "set", "s", "digest", "--every=100ms"]
        assert run.error("schedules", "set", "s", "digets", "--every=1m")[0] == Exit.NOT_FOUND
        for invalid in ("--args={}", "--kwargs={", "--cron=@daily", "--tz=Europe/Paris"):
            assert run.error(*arguments, "--queue=mail", invalid)[0] == Exit.USAGE
        assert run.json(*arguments, "--queue=mail", '--kwargs={"customer": 7}')["dynamic"]
        wait_until(lambda: broker.jobs.get_schedule("s").last_job_id)
        assert broker.get_job(broker.jobs.get_schedule("s").last_job_id).result(TIMEOUT_S) == 7
        assert run.json(*arguments)["queue"] == "mail"
        run.ok("schedules", "remove", "s")
        assert broker.jobs.schedules() == []
