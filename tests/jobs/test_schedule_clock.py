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


@pytest.mark.parametrize("how", ["running", "restart", "removal"])
def test_schedule_continues_after_each_large_correction(app, clock, how):
    for _ in range(2):
        if how == "running":
            app.jump(-300 * DAY)
        elif how == "restart":
            app.restart(-300 * DAY)
        else:
            clock.jump(-300 * DAY)
            app.broker.jobs.remove_schedule("s")
            app.restart()
            if app.kind == "set":
                app.define()
        next_run = app.broker.jobs.get_schedule("s").next_run
        assert next_run.timestamp() == clock.time() + HOUR - 60
        assert [app.jump(HOUR), app.jump(0), app.jump(HOUR)] == [1, 0, 1]


def test_clock_that_returns_from_the_past_repeats_no_tick(app):
    app.jump(5 * HOUR)
    app.jump(-300 * DAY)
    assert app.jump(HOUR) == 1
    assert [app.jump(300 * DAY - HOUR), app.jump(HOUR)] == [0, 1]


def test_schedule_does_not_pause_where_the_wrong_clock_stopped(app):
    app.jump(-6 * HOUR)
    assert [app.jump(HOUR) for _ in range(8)] == [1, 1, 1, 1, 1, 0, 1, 1]


@pytest.mark.parametrize("corrected", [False, True])
def test_small_steps_repeat_no_tick(app, clock, corrected):
    rng = random.Random(1)
    app.jump(-300 * DAY * corrected)
    start = latest = clock.time()
    for _ in range(40):
        step = max(rng.uniform(-2, 2.5) * HOUR, latest - 3 * HOUR - clock.time())
        app.restart(step) if rng.random() < 0.2 else app.jump(step)
        latest = max(latest, clock.time())
    ticks = app.ticks()
    assert len(ticks) == len(set(ticks)) == 1 + latest // HOUR - start // HOUR


@pytest.mark.parametrize("app", ["declared"], indirect=True)
def test_removal_after_a_small_step_repeats_no_tick(app):
    app.jump(2 * HOUR)
    app.broker.jobs.remove_schedule("s")
    app.restart(-2 * HOUR)
    assert [app.jump(HOUR) for _ in range(3)] == [0, 0, 1]
