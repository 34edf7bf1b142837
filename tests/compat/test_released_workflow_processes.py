"""Workflows beside a process of release 0.2.0 or 0.3.0."""

from datetime import UTC, datetime, timedelta

import pytest

from embedq import (
    Broker,
    JobCancelled,
    JobFailed,
    RetryPolicy,
    UnsupportedOption,
    continue_as,
    current_job,
    gather,
    sleep,
    step,
    wait_for,
)
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow

READER = """
assert broker.get_job({0!r}).status().state == "delayed"
assert [each.state for each in broker.jobs.list()] == ["delayed"]
assert broker.queue("parents").stats().group("default").delayed == 1
"""


def test_released_client_reads_a_suspended_job(released_process, path):
    with Broker(path) as broker:
        handle = broker.job(lambda: wait_for("ok"), name="parent", queue="parents").enqueue()
        wait_until(lambda: handle.status().state == "suspended")
        with released_process(READER.format(handle.id)):
            (status,) = broker.backend.admin.delivery_status(
                "parents", [broker.backend.ids.decode(handle.id)]
            )
            assert (status.state, status.attempts, status.retry_at_ms) == ("waiting", 0, None)


def test_released_worker_runs_the_children(released_process, path):
    broker = Broker(path)
    send = broker.job(lambda tenant: None, name="send", queue="q")
    parent = broker.job(lambda: gather("all", map(send.call, range(50))), name="parent")
    broker.consumers.keep(["parent"])
    with broker, released_process("broker.start()"):
        assert parent.enqueue().result(TIMEOUT_S) == list(range(50))


def test_released_host_refuses_waits_and_signals(released_process, path):
    with released_process("broker.queue('q').stats()"), Broker(path) as broker:
        job = broker.job(lambda: sleep("s", 1), name="job", retry=RetryPolicy(max_attempts=1))
        handle = job.enqueue()
        with pytest.raises(JobFailed, match="UnsupportedOption"):
            handle.result(TIMEOUT_S)
        with pytest.raises(UnsupportedOption):
            handle.signal("ok")


# Release 0.3.0

without_a_journal = pytest.mark.parametrize("start", ["0.3.0"], indirect=True)
ONCE, TWICE = RetryPolicy(max_attempts=1), RetryPolicy(max_attempts=2, base=0)

JOBS = """
from embedq import current_job, gather, sleep, step, wait_for

attempts, effects, once = [], [], embedq.RetryPolicy(max_attempts=1)

def charge():
    attempts.append(current_job().attempt)
    return 1 / (attempts[-1] - 1)

@broker.job(name="renew", retry=embedq.RetryPolicy(max_attempts=2, base=0))
def renew():
    for n, (wait, *arguments) in enumerate([(wait_for,), (gather, []), (sleep, 0)]):
        step(f"charge {n}", charge)
        wait(f"wait {n}", *arguments)

child = broker.job(lambda: 1 / len(effects), name="child", retry=once)
parent = broker.job(lambda: gather("all", [child.call()]), name="parent")

@broker.job(name="trip", retry=once)
def trip():
    wait_for("paid")
    effects.append("travelled")
"""


@pytest.fixture
def host(path):
    with Broker(path, role="host", durability="normal") as broker:
        broker.stats()
        yield broker


@pytest.fixture
def worker(host, start):
    """A released process that runs `JOBS` as a client of the current host."""
    process = start("old", "client")
    process(f"exec({JOBS!r}), broker.start()")
    return process


def await_state(handle, state):
    wait_until(lambda: handle.status().state == state)
    return handle


@without_a_journal
def test_attempts_of_a_released_worker_start_again_after_each_wait(host, worker):
    worker("broker.queue('renew').pause(), (h := renew.enqueue()).signal('wait 0')")
    worker("broker.queue('renew').resume(), h.result(60)")
    assert worker("attempts") == [1, 2] * 3


@without_a_journal
def test_released_process_redrives_a_workflow(host, worker):
    handle = await_state(host.get_job(worker("(h := parent.enqueue()).id")), "failed")
    worker("effects.append('repaired'), broker.queue('parent').dead.redrive()")
    assert worker("h.result(60)") == handle.result(TIMEOUT_S) == [1]


@without_a_journal
def test_released_worker_fails_a_job_that_is_cancelled_with_cleanup(host, worker):
    handle = await_state(host.get_job(worker("(h := trip.enqueue()).id")), "suspended")
    assert handle.cancel(cleanup=True)
    with pytest.raises(JobFailed, match=r"cancelled with cleanup, which needs .* 0\.4\.0"):
        handle.result(TIMEOUT_S)
    assert worker("h.status().state, effects") == ["failed", []]

    worker("broker.stop()")
    effects = []

    @host.job(name="trip", retry=ONCE)
    def trip():
        try:
            wait_for("paid")
        except JobCancelled:
            step("release", effects.append, "room")

    host.queue("trip").dead.redrive()
    await_state(handle, "cancelled")
    assert effects == ["room"]


@without_a_journal
def test_released_client_reads_jobs_in_a_backoff_and_in_a_cleanup(host, start):
    hourly = RetryPolicy(base="1h", cap="1h", jitter="none")

    @host.job(name="pay")
    def pay():
        try:
            step.using(retry=hourly)("card", lambda: 1 / 0)
        except JobCancelled:
            wait_for("refunded")

    client, handle = start("old", "client"), await_state(pay.enqueue(), "suspended")
    client(f"(h := broker.get_job({handle.id!r})).id")
    status = "(s := h.status()).state, s.waiting_for.kind, s.waiting_for.name"
    assert client(status) == ["suspended", "sleep", "card"]
    assert client("[each.id for each in broker.jobs.list(state='suspended')]") == [handle.id]
    handle.cancel(cleanup=True)
    host.join(TIMEOUT_S)
    assert client(status) == ["suspended", "signal", "refunded"]
    assert client("h.signal('refunded')")
    wait_until(lambda: client("h.status().state") == "cancelled")


@pytest.fixture
def client(start, path):
    """A current process whose host is the release."""
    start("old", "host")
    with Broker(path, role="client") as broker:
        yield broker


@without_a_journal
def test_workflow_runs_with_a_released_host(client):
    child, runs = client.job(lambda n: 2 * n, name="child"), []

    @client.job(name="parent", retry=TWICE)
    def parent():
        runs.append(current_job().id)
        before = step("before", len, runs)
        step("flaky", lambda: 1 / (current_job().attempt - 1))
        results = gather("all", map(child.call, (1, 2)))
        sleep("past", until=datetime(2020, 1, 1, tzinfo=UTC))
        return [before, *results, wait_for("go")]

    handle = parent.enqueue()
    handle.signal("go", 5)
    assert handle.result(TIMEOUT_S) == [1, 2, 4, 5]
    assert set(runs) == {handle.id}


@without_a_journal
@pytest.mark.parametrize("days", [1, 1000])
def test_sleep_until_has_its_deadline_with_a_released_host(client, days):
    until = datetime.now(UTC) + timedelta(days=days)
    handle = client.job(lambda: sleep("renewal", until=until), name="job").enqueue()
    deadline = await_state(handle, "suspended").status().waiting_for.deadline
    assert abs(deadline - until) < timedelta(hours=1)


@without_a_journal
def test_released_host_refuses_the_journal_features_before_any_effect(client):
    effects = []

    @client.job(name="job", retry=ONCE)
    def job(feature):
        effects.append(feature)
        if feature == "retry":
            step.using(retry=TWICE)("charge", effects.append, "charged")
        elif feature == "continue":
            continue_as(job.call("continued"))
        wait_for("paid")

    for feature in ("retry", "continue"):
        with pytest.raises(JobFailed, match="UnsupportedOption"):
            job.enqueue(feature).result(TIMEOUT_S)
    handle = await_state(job.enqueue("cleanup"), "suspended")
    with pytest.raises(UnsupportedOption):
        handle.cancel(cleanup=True)
    assert handle.status().state == "suspended"
    assert effects == ["retry", "continue", "cleanup"]
