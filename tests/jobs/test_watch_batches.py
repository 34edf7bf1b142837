"""Watchers of batches and of jobs that snooze."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import embedq
from embedq import Broker, RetryPolicy, Snooze
from embedq.broker.jobs import waiting
from embedq.testing import Sandbox
from tests.jobs.watching import Watcher, host_and_client, summary
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def endless_waits(monkeypatch):
    """Make a missing wakeup fail the test, although the host's wait would end by itself."""
    monkeypatch.setattr(waiting, "WATCH_MAX_S", 100 * TIMEOUT_S)


@pytest.fixture(params=["client-sync", "host-async"])
def setup(request, path):
    """Return a host, and a function that starts to watch a job."""
    role, variant = request.param.split("-")
    with ThreadPoolExecutor() as threads, host_and_client(path) as (host, client):
        broker = host if role == "host" else client

        def watch(handle):
            return Watcher(threads, broker.get_job(handle.id), is_async=variant == "async")

        yield host, watch


@pytest.fixture
def app(path):
    with Sandbox():
        yield Broker(path)


def enqueue_delayed_batch(broker, divisors):
    """Return a batch whose calls wait for `run_now`, and their handles in order."""
    divide = broker.job(name="divide", retry=RetryPolicy(1))(lambda index: 6 // divisors[index])
    delayed = divide.using(delay="1h")
    batch = broker.jobs.enqueue_batch(delayed.call(index) for index in range(len(divisors)))
    calls = reversed(broker.jobs.list(parent=batch.id))
    return batch, [broker.get_job(each.id) for each in calls]


def test_each_count_and_the_end_of_a_batch_arrive_also_after_a_redrive(setup):
    host, watch = setup
    divisors = [1, 0, 2]
    batch, calls = enqueue_delayed_batch(host, divisors)
    watcher = watch(batch)
    assert summary(watcher.first) == ("suspended", None, (3, 0, 0))
    assert summary(watcher.after(calls[0].run_now)) == ("suspended", None, (3, 1, 0))
    assert summary(watcher.after(calls[1].run_now)) == ("suspended", None, (3, 1, 1))
    assert summary(watcher.after(calls[2].run_now))[2] == (3, 2, 1)
    watcher.skip_to("failed")
    watcher.assert_ends()

    divisors[1] = 3
    host.queue("divide").pause()
    assert batch.redrive()
    watcher = watch(batch)
    watcher.skip_to("suspended")
    assert summary(watcher.after(host.queue("divide").resume))[2] == (3, 3, 0)
    watcher.skip_to("succeeded")
    assert batch.result(0) == [6, 2, 3]


@pytest.mark.parametrize("cleanup", [False, True])
def test_cancellation_ends_the_watch_of_a_batch_and_of_its_call(setup, cleanup):
    host, watch = setup
    batch, (call,) = enqueue_delayed_batch(host, [1])
    of_batch, of_call = watch(batch), watch(call)
    of_batch.after(lambda: batch.cancel(cleanup=cleanup))
    for watcher in (of_batch, of_call):
        watcher.skip_to("cancelled")
        watcher.assert_ends()


def test_purge_of_its_calls_ends_the_watch_of_a_batch(setup):
    host, watch = setup
    watcher = watch(enqueue_delayed_batch(host, [1, 2])[0])
    assert summary(watcher.after(host.queue("divide").purge))[2] == (2, 0, 2)
    watcher.skip_to("failed")


def test_watcher_of_a_batch_survives_a_failover(path):
    host = Broker(path, role="host")
    with ThreadPoolExecutor() as threads, host:
        host.wait_until_served()
        with Broker(path) as successor:
            batch, calls = enqueue_delayed_batch(successor, [1, 2])
            watcher = Watcher(threads, batch, is_async=False)

            def fail_over():
                host.stop()
                calls[0].run_now()

            assert summary(watcher.after(fail_over)) == ("suspended", None, (2, 1, 0))
            watcher.after(calls[1].run_now)
            watcher.skip_to("succeeded")


@pytest.mark.parametrize(("in_step", "state"), [(False, "delayed"), (True, "suspended")])
def test_snooze_and_its_end_wake_a_watcher(setup, in_step, state):
    host, watch = setup
    answers = []

    def call_api():
        wait_until(lambda: answers)
        if answers.pop() == 429:
            raise Snooze("1h")

    job = host.job(name="call")(lambda: embedq.step("api", call_api) if in_step else call_api())
    handle = job.enqueue()
    watcher = watch(handle)
    watcher.skip_to("running")
    snoozed = watcher.after(lambda: answers.append(429))
    assert (snoozed.snoozes, snoozed.error) == (1, None)
    watcher.skip_to(state)
    assert watcher.after(handle.run_now).state in {"queued", "running"}
    watcher.skip_to("running")
    assert watcher.after(lambda: answers.append(200)).state == "succeeded"


def test_snooze_is_a_change_although_the_job_is_retrying_again(app):
    errors = [Snooze("1h"), KeyError()]

    @app.job
    def call():
        if errors:
            raise errors.pop()

    seen = [(each.state, each.snoozes) for each in call.enqueue().watch("1d")]
    assert seen == [("queued", 0), ("retrying", 0), ("retrying", 1), ("succeeded", 1)]


def test_snoozes_are_counted_across_continuations(app):
    snoozed = set()

    def snooze_once(key):
        if key not in snoozed:
            snoozed.add(key)
            raise Snooze("1m")

    @app.job
    def count_down(number: int):
        snooze_once(("job", number))
        embedq.step("api", snooze_once, ("step", number))
        if number:
            embedq.continue_as(count_down.call(number - 1))

    counts = [each.snoozes for each in count_down.enqueue(1).watch("1d")]
    assert counts == sorted(counts)
    assert set(counts) == {0, 1, 2, 3, 4}
