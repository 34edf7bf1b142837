"""Pauses, `overlap="skip"` and errors, for both kinds of schedule, in a host and in a client."""

import random
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from embedq import Broker, HostGone, LimitExceeded, StoreFailed
from embedq.broker.jobs import dynamic_schedules, schedules
from embedq.broker.jobs.timetable import Timetable
from embedq.broker.monitoring.processes import ConsumerInfo, ProcessRegistry, unreported
from embedq.storage.postgres.connection import PostgresConnection

HOUR = 3600


class Application:
    """Hourly schedules on the virtual clock. The test takes the place of the workers."""

    def __init__(self, location, clock, kind, role):
        self.location = location
        self.clock = clock
        self.kind = kind
        self.role = role
        self.declared = {}
        self.brokers = []
        clock.advance(-clock.time() % HOUR)
        self.start = clock.time()
        clock.advance(60)
        self.open()

    def open(self):
        self.broker = Broker(self.location, clock=self.clock, durability="normal", role="host")
        self.brokers.append(self.broker)
        self.broker.wait_until_served()
        if self.role == "client":
            self.broker = Broker(self.location, clock=self.clock)
            self.brokers.append(self.broker)
        self.jobs = self.broker.jobs
        self.queue = self.broker.queue("report")
        self.job = self.broker.job(lambda: None, name="report")
        for name, options in self.declared.items():
            self.broker.schedule(name=name, **options)(self.job)

    def close(self):
        while self.brokers:
            self.brokers.pop().stop()

    def restart(self):
        self.close()
        self.open()

    def define(self, name="s", cron="@hourly", **options):
        options["cron"] = cron
        if self.kind == "set":
            self.jobs.set_schedule(name, self.job, **options)
        else:
            self.declared[name] = options
            self.jobs.scheduler.schedules.pop(name, None)
            self.broker.schedule(name=name, **options)(self.job)

    def tick(self, hours=1):
        self.jobs.scheduler.declare_all()
        self.clock.jump(hours * HOUR)
        return self.jobs.scheduler.run_due()

    def hours(self, name="s"):
        """Return the hours, counted from the start, of a schedule's enqueued ticks."""
        headers = [job.headers for job in self.jobs.list(limit=1000)]
        ticks = [int(each["embedq-tick"]) for each in headers if each["embedq-schedule"] == name]
        return sorted((tick / 1000 - self.start) / HOUR for tick in ticks)

    def last_run(self):
        return self.broker.get_job(self.jobs.get_schedule("s").last_job_id)

    def fail_next(self):
        delivery = self.queue.get(timeout=0)
        delivery.reject("failed")
        return self.broker.get_job(delivery.id)


@pytest.fixture(params=["declared-client", "set-host", "declared-host", "set-client"])
def app(request, location, clock):
    application = Application(location, clock, *request.param.split("-"))
    yield application
    application.close()


@pytest.mark.parametrize("catch_up", ["all", "latest", "skip"])
def test_ticks_of_a_pause_without_a_worker_never_run(app, catch_up):
    app.define(catch_up=catch_up)
    app.jobs.pause_schedule("s")
    app.clock.jump(3 * HOUR - 59)
    if catch_up == "all":
        app.restart()
    app.jobs.resume_schedule("s")
    status = app.jobs.get_schedule("s")
    assert (status.next_run.timestamp(), status.overdue) == (app.start + 4 * HOUR, False)
    assert [app.tick(0), app.tick()] == [0, 1]
    assert app.hours() == [4]


def test_ticks_that_were_missed_outside_a_pause_are_caught_up(app):
    app.define(catch_up="all")
    app.tick(0)
    for _ in range(2):
        app.clock.jump(2 * HOUR)
        app.jobs.pause_schedule("s")
        app.clock.jump(HOUR)
        app.jobs.pause_schedule("s")
        app.clock.jump(HOUR)
        app.jobs.resume_schedule("s")
    app.restart()
    assert [app.tick(0), app.tick()] == [4, 1]
    assert app.hours() == [1, 2, 5, 6, 9]


@pytest.mark.parametrize(("paused_s", "hours"), [(60, [2, 3]), (HOUR, [4])])
def test_latest_tick_is_caught_up_unless_it_falls_in_a_pause(app, paused_s, hours):
    app.define()
    app.tick(0)
    app.clock.jump(2 * HOUR)
    app.jobs.pause_schedule("s")
    app.clock.jump(paused_s)
    app.jobs.resume_schedule("s")
    app.tick(0)
    app.tick()
    assert app.hours() == hours


def test_worker_that_runs_during_a_pause_skips_the_missed_ticks(app):
    app.define(catch_up="all")
    app.tick(0)
    app.clock.jump(2 * HOUR)
    app.jobs.pause_schedule("s")
    assert app.tick(0) == 0
    app.clock.jump(HOUR)
    app.jobs.resume_schedule("s")
    app.tick()
    assert app.hours() == [4]


def test_pause_of_a_removed_schedule_does_not_affect_its_replacement(app):
    app.define()
    app.jobs.pause_schedule("s")
    app.jobs.remove_schedule("s")
    app.define(catch_up="all")
    assert app.tick(2) == 2


def test_resuming_an_active_schedule_keeps_its_missed_ticks(app):
    app.define(catch_up="all")
    app.tick(0)
    app.clock.jump(2 * HOUR)
    app.jobs.resume_schedule("s")
    assert app.tick(0) == 2


def test_resuming_after_the_clock_has_moved_back_repeats_no_tick(app):
    app.define(catch_up="all")
    assert app.tick(2) == 2
    app.jobs.pause_schedule("s")
    app.clock.jump(-2 * HOUR)
    app.jobs.resume_schedule("s")
    app.tick(3)
    assert app.hours() == [1, 2, 3]


def test_schedule_that_ends_during_a_pause_has_ended(app):
    app.define(end=app.start + 2.5 * HOUR)
    app.jobs.pause_schedule("s")
    app.clock.jump(2 * HOUR)
    app.jobs.resume_schedule("s")
    assert (app.jobs.get_schedule("s").ended, app.tick()) == (True, 0)


@pytest.mark.parametrize("unfinished", [0, 1, 2])
def test_each_unfinished_run_is_an_overlap_also_after_a_restart(app, unfinished):
    app.define(overlap="skip")
    assert app.tick() == 1
    runs = [app.last_run(), app.jobs.run_schedule("s"), app.jobs.run_schedule("s")]
    remaining = runs.pop(unfinished).id
    for run in runs:
        run.cancel()
    app.restart()
    assert app.tick() == 0
    app.broker.get_job(remaining).cancel()
    assert app.tick() == 1


def test_redriven_run_is_an_overlap(app):
    app.define(overlap="skip")
    app.tick()
    failed = app.fail_next()
    for _ in range(2):
        assert app.tick() == 1
        app.last_run().cancel()
        app.queue.dead.redrive(app.queue.dead.list()[0].id)
        assert app.tick() == 0
        app.fail_next()
    assert failed.status().state == "failed"


def test_runs_from_before_the_option_was_set_are_overlaps(app):
    app.define(catch_up="all")
    assert app.tick(2) == 2
    app.last_run().cancel()
    app.define(overlap="skip")
    assert app.tick() == 0
    app.queue.purge()
    assert app.tick() == 1


def test_run_of_a_removed_schedule_is_an_overlap_when_it_returns(app):
    app.define(overlap="skip")
    app.tick()
    app.jobs.remove_schedule("s")
    app.define(overlap="skip")
    assert app.tick() == 0


@pytest.mark.parametrize("has_worker", [True, False])
def test_call_in_the_former_queue_is_an_overlap_if_it_has_a_worker(app, monkeypatch, has_worker):
    app.define(overlap="skip")
    assert app.tick() == 1
    app.job = app.job.using(queue="new")
    app.define(overlap="skip")
    queue = "report" if has_worker else "new"
    consumer = ConsumerInfo(
        name="jobs", queue=queue, group="default", pool="thread", concurrency=1, running=1, stuck=0
    )
    worker = replace(unreported("worker", 1), consumers=(consumer,))
    monkeypatch.setattr(ProcessRegistry, "processes", lambda _: [worker])
    assert app.tick() == (not has_worker)
    app.last_run().cancel()
    assert app.tick() == 1


def test_call_in_a_paused_former_queue_is_no_overlap(app, monkeypatch):
    app.define(overlap="skip")
    assert app.tick() == 1
    app.broker.queue("report").pause()
    app.job = app.job.using(queue="new")
    app.define(overlap="skip")
    consumer = ConsumerInfo(
        name="jobs",
        queue="report",
        group="default",
        pool="thread",
        concurrency=1,
        running=0,
        stuck=0,
    )
    worker = replace(unreported("worker", 1), consumers=(consumer,))
    monkeypatch.setattr(ProcessRegistry, "processes", lambda _: [worker])
    assert app.tick() == 1


def test_backfills_and_other_schedules_are_no_overlaps(app):
    app.define(overlap="skip")
    app.define("other", "@yearly")
    for _ in range(2):
        app.jobs.run_schedule("other")
    assert len(app.jobs.backfill_schedule("s", app.start - HOUR, app.start)) == 2
    assert app.tick() == 1


def test_finished_runs_are_not_recorded_although_their_messages_are_retained(app):
    app.broker.queue("report", retain="1d")
    app.define(overlap="skip")
    for _ in range(3):
        assert app.tick() == 1
        app.queue.get(timeout=0).ack()
    app.close()
    connect = sqlite3.connect if isinstance(app.location, Path) else PostgresConnection
    with closing(connect(app.location)) as db:
        assert db.execute("SELECT * FROM schedule_job").fetchall() == []


@pytest.mark.slow
def test_tick_is_enqueued_exactly_if_no_run_is_unfinished(app):
    app.define(overlap="skip")
    rng = random.Random(1)
    outcomes = set()
    for _ in range(80):
        waiting = app.jobs.list(state="queued")
        letters = app.queue.dead.list()
        action = rng.choice(["tick", "tick", "run", "redrive", "cancel", "cancel", "fail"])
        if action == "tick":
            assert app.tick() == (not waiting)
            outcomes.add(not waiting)
        elif action == "run":
            app.jobs.run_schedule("s")
        elif action == "redrive" and letters:
            app.queue.dead.redrive(rng.choice(letters).id)
        elif action == "cancel" and waiting:
            app.broker.get_job(rng.choice(waiting).id).cancel()
        elif action == "fail" and waiting:
            app.fail_next()
    assert outcomes == {False, True}


def break_schedule(patch, stage, error):
    """Make one stage of the schedule "b", whose expression is "0 */1 * * *", raise an error."""
    owner, name, is_affected = {
        "commit": (schedules, "_overlaps", lambda _, record: record.name == "b"),
        "search": (Timetable, "latest", lambda self, *_: "/" in self.expression),
        "message": (schedules, "tick_draft", lambda name, *_: name == "b"),
        "declaration": (schedules, "declare_schedule", lambda _, name, *__: name == "b"),
    }[stage]
    original = getattr(owner, name)

    def replacement(*args, **kwargs):
        if is_affected(*args):
            raise error
        return original(*args, **kwargs)

    patch.setattr(owner, name, replacement)


def reports(caplog):
    return [each for each in caplog.records if each.getMessage().startswith("schedule 'b'")]


@pytest.mark.parametrize(
    ("stage", "error"),
    [
        ("commit", StoreFailed("unreadable row")),
        ("search", ValueError("invalid time")),
        ("message", LimitExceeded("too large")),
    ],
)
def test_error_delays_only_its_own_schedule_and_is_logged_once(app, caplog, stage, error):
    app.define("a", catch_up="all")
    app.define("b", "0 */1 * * *", catch_up="all")
    app.define("c", catch_up="all")
    for outage in (1, 2):
        dynamic_schedules._due_ticks.cache_clear()
        with pytest.MonkeyPatch.context() as patch:
            break_schedule(patch, stage, error)
            assert [app.tick(), app.tick(0), app.tick()] == [2, 0, 2]
            assert app.jobs.scheduler.next_due() > app.clock.time() * 1000
        assert len(reports(caplog)) == outage
        assert app.tick(0) == 2
    assert app.hours("a") == app.hours("b") == app.hours("c") == [1, 2, 3, 4]


@pytest.mark.parametrize("app", ["declared-client", "declared-host"], indirect=True)
def test_refused_declaration_stops_no_other_schedule(app, caplog):
    for name in "abc":
        app.define(name)
    with pytest.MonkeyPatch.context() as patch:
        break_schedule(patch, "declaration", LimitExceeded("too large"))
        assert app.tick() == 2
        app.jobs.pause_schedule("c")
        assert app.tick() == 1
    assert (app.tick(), len(reports(caplog))) == (2, 1)


@pytest.mark.parametrize("app", ["set-host", "declared-host"], indirect=True)
def test_error_that_affects_all_schedules_is_raised(app, caplog, monkeypatch):
    app.define("b")
    break_schedule(monkeypatch, "message", HostGone("no response"))
    with pytest.raises(HostGone):
        app.tick()
    assert reports(caplog) == []
