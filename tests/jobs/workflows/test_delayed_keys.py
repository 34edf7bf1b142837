"""A job that was delayed holds its ordering key in every state, also across restarts."""

import pytest

from embedq import Broker, RetryPolicy, wait_for
from embedq.limits import Limits
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow


class App:
    """Runs each burst in a new host, whose ready index holds at most two delayed jobs."""

    def __init__(self, path, clock):
        self.path, self.clock, self.finished, self.errors = path, clock, [], []
        self.reopen()

    def reopen(self):
        limits = Limits(head_max=1, load_chunk=1)
        self.broker = Broker(self.path, clock=self.clock, durability="normal", limits=limits)

        @self.broker.job(name="job", retry=RetryPolicy(max_attempts=2, base=60))
        def job(name, *, waits=False):
            if waits:
                wait_for("ok")
            if self.errors:
                raise self.errors.pop()
            self.finished.append(name)

        self.job, self.keyed = job, job.using(ordering_key="k")

    def burst(self):
        self.broker.run(burst=True)
        self.reopen()
        return self.finished


@pytest.fixture
def host(path, clock):
    app = App(path, clock)
    for number in range(4):
        app.job.using(delay="1d", ordering_key=str(number)).enqueue("other")
    yield app
    app.broker.stop()


def test_suspended_job_blocks_its_key(host, clock):
    first = host.keyed.using(delay=1).enqueue("first", waits=True).id
    clock.advance(1)
    assert host.burst() == []
    host.keyed.enqueue("second")
    assert host.burst() == []
    host.broker.get_job(first).signal("ok")
    assert host.burst() == ["first", "second"]


def test_run_now_ends_the_delay_and_then_the_backoff(host):
    first = host.keyed.using(delay="2d").enqueue("first").id
    host.errors.append(OSError())
    assert host.broker.get_job(first).run_now()
    host.keyed.using(priority=5).enqueue("second")
    with host.broker:  # a burst would wait for the retry
        wait_until(lambda: host.broker.jobs.status(first).state == "retrying")
    host.reopen()
    with host.broker:
        host.job.enqueue("unkeyed").result(TIMEOUT_S)
    host.reopen()
    assert host.broker.get_job(first).run_now()
    assert host.burst() == ["unkeyed", "first", "second"]


def test_replaced_call_keeps_its_place(host, clock):
    for name in ("old", "first"):
        host.keyed.using(unique_key="u", debounce="1h").enqueue(name)
        assert host.burst() == []
    host.keyed.enqueue("second")
    assert host.burst() == []
    clock.advance(3600)
    assert host.burst() == ["first", "second"]
