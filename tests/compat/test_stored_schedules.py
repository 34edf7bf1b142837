"""The schedules that a release has stored keep their timing, and run their missed ticks."""

import sys
from datetime import UTC, datetime, timedelta

import pytest

from embedq import Broker
from embedq.clock import VirtualClock
from tests import processes
from tests.compat.stores import stores_since

pytestmark = pytest.mark.slow

START = datetime(2020, 1, 1, 9, tzinfo=UTC)
END = START + timedelta(days=2)

#: Stores schedules one minute before `START`.
APPLICATION = f"""
import datetime, sys, embedq
from embedq.clock import VirtualClock

start, end = {START!r}, {END!r}
broker = embedq.Broker(sys.argv[1], clock=VirtualClock(start.timestamp() - 60))
job = broker.job(lambda name: name, name="work")
"""
UNBOUNDED = """
broker.jobs.set_schedule("cron", job, "0 9 * * *", args=["cron"], catch_up="all")
broker.jobs.set_schedule("paused", job, "0 9 * * *", args=["paused"], catch_up="all")
broker.jobs.pause_schedule("paused")
broker.schedule("0 9 * * *", name="declared", args=["declared"], catch_up="all")(job)
broker.jobs.schedules()
broker.stop()
"""
BOUNDED = """
broker.jobs.set_schedule("a", job, every="1d", start=start, end=end, args=["a"], catch_up="all")
broker.jobs.set_schedule("b", job, "0 9 * * *", end=end, args=["b"], catch_up="all")
broker.schedule("0 9 * * *", name="c", start=start, end=end, args=["c"], catch_up="all")(job)
broker.jobs.schedules()
broker.stop()
"""


@pytest.fixture
def upgrade(release_envs, release, location, tmp_path):
    """A function that runs a program on the release, and returns a broker of four days later."""
    broker = Broker(location, clock=VirtualClock((START + timedelta(days=4, hours=1)).timestamp()))

    def run(program):
        command = [sys.executable, "-c", APPLICATION + program, location]
        processes.run(command, cwd=tmp_path, env=release_envs[release], check=True)
        return broker, broker.job(lambda name: name, name="work")

    yield run
    broker.stop()


def run_missed_ticks(broker):
    """Return the arguments of the calls that the scheduler enqueues."""
    broker.jobs.scheduler.run_due()
    return sorted(each.args[0] for each in broker.jobs.list())


@pytest.mark.parametrize(("release", "store"), stores_since("0.3.0"))
def test_stored_schedules_continue(upgrade):
    broker, job = upgrade(UNBOUNDED)
    broker.schedule("0 9 * * *", name="declared", args=["declared"], catch_up="all")(job)
    assert run_missed_ticks(broker) == ["cron"] * 5 + ["declared"] * 5
    assert [each.name for each in broker.jobs.schedules() if each.paused] == ["paused"]


@pytest.mark.parametrize(("release", "store"), stores_since("0.10.0"))
def test_stored_schedules_keep_their_start_and_end(upgrade):
    broker, job = upgrade(BOUNDED)
    bounds = [(each.start, each.end) for each in broker.jobs.schedules()]
    assert bounds == [(START, END), (None, END), (START, END)]
    broker.schedule("0 9 * * *", name="c", start=START, end=END, args=["c"], catch_up="all")(job)
    assert run_missed_ticks(broker) == list("aaabbbccc")
