"""Schedules after the system clock has moved back."""

import random

import pytest

from embedq import Broker

HOUR = 3600
DAY = 24 * HOUR


class Application:
    """An hourly schedule that is declared or set at run time."""

    def __init__(self, path, clock, kind):
        self.path, self.clock, self.kind = path, clock, kind
        self.open()
        if kind == "set":
            self.define()

    def open(self):
        self.broker = Broker(self.path, clock=self.clock, durability="normal")
        self.job = self.broker.job(lambda: None, name="report")
        if self.kind == "declared":
            self.define()
        self.jump(0)

    def define(self):
        if self.kind == "set":
            self.broker.jobs.set_schedule("s", self.job, "@hourly", catch_up="all")
        else:
            self.broker.schedule("@hourly", name="s", catch_up="all")(self.job)

    def restart(self, seconds=0):
        self.broker.stop()
        self.clock.jump(seconds)
        self.open()

    def reset(self):
        self.broker.jobs.remove_schedule("s")
        self.define() if self.kind == "set" else self.restart()

    def jump(self, seconds):
        self.clock.jump(seconds)
        return self.broker.jobs.scheduler.run_due()

    def ticks(self):
        return [int(job.headers["embedq-tick"]) for job in self.broker.jobs.list(limit=1000)]


@pytest.fixture(params=["declared", "set"])
def app(request, path, clock):
    clock.advance(-clock.time() % HOUR + 60)
    application = Application(path, clock, request.param)
    assert application.jump(HOUR) == 1
    yield application
    application.broker.stop()


@pytest.mark.parametrize("hours", [2, 300 * 24])
@pytest.mark.parametrize("restart", [False, True])
def test_schedule_waits_for_its_last_tick(app, hours, restart):
    app.restart(-hours * HOUR) if restart else app.jump(-hours * HOUR)
    assert [app.jump(HOUR), app.jump((hours - 1) * HOUR), app.jump(HOUR)] == [0, 0, 1]


@pytest.mark.parametrize("hours", [0, 1, 300 * 24])
def test_reset_continues_from_the_current_time(app, clock, hours):
    for _ in range(2):
        clock.jump(-hours * HOUR)
        app.reset()
        next_run = app.broker.jobs.get_schedule("s").next_run
        assert next_run.timestamp() == clock.time() + HOUR - 60
        assert [app.jump(0), app.jump(HOUR), app.jump(0), app.jump(HOUR)] == [0, 1, 0, 1]


@pytest.mark.slow
def test_clock_steps_repeat_no_tick(app, clock):
    rng = random.Random(1)
    start = latest = clock.time()
    for _ in range(40):
        step = rng.uniform(-6, 7) * HOUR
        app.restart(step) if rng.random() < 0.2 else app.jump(step)
        latest = max(latest, clock.time())
    ticks = app.ticks()
    assert len(ticks) == len(set(ticks)) == 1 + latest // HOUR - start // HOUR


declared = pytest.mark.parametrize("app", ["declared"], indirect=True)


@declared
def test_delayed_declaration_after_a_removal_repeats_no_tick(app):
    admin, (tick,) = app.broker.backend.admin, app.ticks()
    definition = admin.schedule_get("s").definition
    admin.schedule_remove("s")
    admin.schedule_declare("s", definition, tick - 1, tick)
    assert not admin.schedule_tick("s", tick, None, skip=False)


@declared
def test_setting_a_removed_declaration_resets_it(app):
    app.jump(-300 * DAY)
    app.kind = "set"
    app.broker.jobs.remove_schedule("s")
    app.define()
    assert app.jump(HOUR) == 1


@declared
@pytest.mark.parametrize("sees_removal", [False, True])
def test_running_process_follows_the_reset_of_another(app, path, clock, sees_removal):
    other = Application(path, clock, "declared")
    try:
        app.jump(-300 * DAY)
        other.broker.jobs.remove_schedule("s")
        if sees_removal:
            assert app.jump(HOUR) == 0
        other.restart()
        assert [other.jump(HOUR), app.jump(0)] == [1, 0]
    finally:
        other.broker.stop()
    assert app.jump(HOUR) == 1


@declared
def test_failover_after_a_correction_keeps_a_removal(app, path, clock):
    other = Application(path, clock, "declared")
    try:
        clock.jump(-300 * DAY)
        app.broker.jobs.remove_schedule("s")
        app.broker.stop()
        assert [other.jump(HOUR), other.jump(HOUR), other.broker.jobs.schedules()] == [0, 0, []]
    finally:
        other.broker.stop()


@pytest.mark.parametrize("kind", ["set", "declared"])
@pytest.mark.parametrize("timing", [{"every": "10m"}, {"cron": "5 * * * *"}], ids=str)
@pytest.mark.parametrize("hours", [0, 2, 40 * 24])
def test_new_timing_reports_the_tick_that_runs_next(location, clock, kind, timing, hours):
    clock.advance(-clock.time() % HOUR + 60)
    app = Application(location, clock, kind)
    assert app.jump(HOUR) == 1
    app.broker.stop()
    clock.jump(-hours * HOUR)
    broker = Broker(location, clock=clock)
    job = broker.job(lambda: None, name="report")
    if kind == "set":
        broker.jobs.set_schedule("s", job, **timing)
    else:
        broker.schedule(name="s", **timing)(job)
    try:
        clock.jump(broker.jobs.get_schedule("s").next_run.timestamp() - clock.time() - 1)
        assert broker.jobs.scheduler.run_due() == 0
        clock.jump(1)
        assert broker.jobs.scheduler.run_due() == 1
    finally:
        broker.stop()
