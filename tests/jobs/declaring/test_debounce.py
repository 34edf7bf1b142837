"""Debounced calls. `test_model` explores their races."""

import asyncio
import contextvars
import itertools
import subprocess
import sys
import threading
from unittest.mock import call

import pytest

import embedq
from embedq import Broker, InvalidOption, JobFailed, RetryPolicy, current_job
from embedq.envelope.ids import OUTBOX_ID_HEADER
from embedq.testing import Sandbox
from tests import processes
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


@pytest.fixture
def sandboxed(sandbox_storage):
    with Sandbox() as sandbox:
        yield sandbox, Broker("app.db")


@pytest.fixture
def jobs(sandboxed):
    return sandboxed[1].jobs


@pytest.fixture
def app(sandboxed):
    (sandbox, broker), runs = sandboxed, []

    @broker.job(retry=RetryPolicy(base=60, jitter="none"))
    def reindex(revision: int):
        runs.append((revision, round((sandbox.now - started).total_seconds())))
        if revision < 0 and current_job().attempt == 1:
            raise OSError
        return revision

    started = sandbox.now
    return sandbox, reindex.using(unique_key="doc", debounce="5s"), runs


def test_waiting_call_keeps_its_id_takes_the_newest_arguments_and_restarts_its_delay(app):
    sandbox, reindex, runs = app
    first = reindex.using(headers={"old": "1"}).enqueue(1)
    sandbox.advance("4s")
    second = reindex.using(headers={"new": "2"}, priority=3).enqueue(2)
    reindex.using(unique_key="other").enqueue(9)
    assert (second.id, second.duplicate, first.duplicate) == (first.id, True, False)
    status = first.status()
    assert (status.args, status.headers, status.priority) == ([2], {"new": "2"}, 3)
    sandbox.advance("1m")
    assert runs == [(2, 9), (9, 9)]


def test_max_delay_counts_from_the_first_call(app):
    sandbox, reindex, runs = app
    for revision in range(8):
        reindex.using(max_delay="10s").enqueue(revision)
        sandbox.advance("3s")
    assert runs == [(3, 10), (7, 22)]


def test_call_in_backoff_is_superseded_when_its_successor_is_due(app):
    sandbox, reindex, runs = app
    first = reindex.enqueue(-1)
    sandbox.advance("10s")
    second, third = reindex.enqueue(2), reindex.enqueue(3)
    assert first.id != second.id == third.id
    sandbox.advance("2m")
    assert runs == [(-1, 5), (3, 15)]
    assert first.result() == second.result() == 3
    assert [failure.error.type for failure in first.status().failures] == ["OSError"]


class Failing:
    """A debounced job with five attempts, a minute apart. Only revision 0 succeeds."""

    def __init__(self, sandbox, queue_options=None, retry=None):
        self.sandbox, self.alerts, self.broker = sandbox, [], Broker("app.db")
        self.broker.queue("job", **queue_options or {})
        retry = retry or RetryPolicy(5, base=60, factor=1, jitter="none")
        job = self.broker.job(lambda n: n and 1 / 0, name="job", retry=retry)
        job.on_failure(self.alert)
        self.debounced = job.using(unique_key="doc", debounce="5s")

    def alert(self, failed):
        self.alerts.append(failed.args[0])

    def edit(self, *revisions, attempts=1, **options):
        """Give each revision time for that many attempts, and return the last handle."""
        for revision in revisions:
            handle = self.debounced.using(**options).enqueue(revision)
            self.sandbox.advance(60 * attempts - 50)
        return handle


@pytest.fixture
def sandbox(sandbox_storage):
    with Sandbox() as sandbox:
        yield sandbox


@pytest.mark.parametrize("queue_options", [{}, {"retain": "1d"}])
def test_superseded_call_fails_when_the_failures_of_its_key_reach_the_limit(
    sandbox, queue_options
):
    app = Failing(sandbox, queue_options)
    first, third = app.edit(1, attempts=2), app.edit(2, 3, attempts=2)
    assert app.alerts == []
    newest = app.edit(4)
    assert app.alerts == [3]
    assert first.status().id == third.id
    with pytest.raises(JobFailed, match="ZeroDivisionError"):
        first.result()
    status = third.status()
    assert (status.attempts, len(status.failures)) == (2, 6)
    assert "6 consecutive attempts" in status.reason
    assert app.broker.queue("job").stats().dead == 1
    assert not app.broker.jobs.redrive([third.id])
    assert (newest.status().state, newest.status().attempts) == ("retrying", 1)


def test_newest_call_gets_all_its_attempts(sandbox):
    app = Failing(sandbox)
    newest = app.edit(1, 2, 3, 4, 5)
    sandbox.advance("1h")
    assert (app.alerts, newest.status().attempts) == ([5], 5)


def test_count_of_failures_restarts_after_each_dead_letter(sandbox):
    app = Failing(sandbox)
    app.edit(*range(1, 17))
    assert app.alerts == [5, 10, 15]


@pytest.mark.parametrize("ending", ["success", "cancel"])
def test_count_of_failures_restarts_after_a_call_has_ended(sandbox, ending):
    app = Failing(sandbox)
    app.edit(1, 2, 3)
    assert app.edit(0).result() == 0 if ending == "success" else app.edit(4).cancel()
    app.edit(*range(11, 17))
    assert app.alerts == [15]


def test_count_of_failures_outlasts_a_cancelled_successor(sandbox):
    app = Failing(sandbox)
    app.edit(1, 2, 3)
    assert app.debounced.enqueue(9).cancel()
    app.edit(4, 5, 6)
    assert app.alerts == [5]


def test_count_of_failures_includes_calls_that_are_stored_separately(sandbox):
    app = Failing(sandbox)
    app.edit(1)
    for revision in range(2, 7):
        app.debounced.using(ordering_key=str(revision)).enqueue(revision)
    sandbox.advance("10s")
    assert app.alerts == [5]


def test_keys_count_their_failures_separately(sandbox):
    app = Failing(sandbox)
    for revision in range(1, 7):
        app.edit(revision)
        app.edit(-revision, unique_key="other")
    assert app.alerts == [5, -5]


@pytest.mark.parametrize(
    ("queue_options", "call_options", "alerts"),
    [
        ({"max_attempts": 3}, {}, [3, 6]),
        ({"max_attempts": 3}, {"max_attempts": 4}, [4]),
        ({}, {"max_attempts": None}, []),
    ],
)
def test_failures_are_compared_with_the_limit_of_the_call(
    sandbox, queue_options, call_options, alerts
):
    app = Failing(sandbox, queue_options, RetryPolicy(base=60, jitter="none"))
    app.edit(*range(1, 8), **call_options)
    assert app.alerts == alerts


def test_count_of_failures_outlasts_their_records(sandbox):
    app = Failing(sandbox, retry=RetryPolicy(3, base="90d", jitter="none"))
    for revision in range(1, 5):
        app.edit(revision)
        sandbox.advance("20d")
    assert app.alerts == [3]


def test_crash_counts_as_a_failure(sandbox):
    app = Failing(sandbox)
    app.debounced.using(debounce=0).enqueue(1)
    sandbox.crash("job")
    sandbox.advance("1s")  # the retry fails too
    app.edit(2, 3, 4, 5)
    assert app.alerts == [4]


def test_timeout_counts_as_a_failure(location):
    async def hang():
        await asyncio.Event().wait()

    with Broker(location, durability="normal") as broker:
        retry = RetryPolicy(2, base="1h", jitter="none")
        job = broker.job(hang, name="job", retry=retry, timeout="50ms")
        handles = []
        for _ in range(3):
            handles.append(job.using(unique_key="doc", debounce=0).enqueue())
            wait_until(lambda: handles[-1].status().state == "retrying")
        assert [each.status().state for each in handles] == ["failed", "failed", "retrying"]


KILLED_AFTER_EACH_FAILURE = """
import os, sys, time, embedq
host = embedq.Broker(sys.argv[1])
host.wait_until_served()
broker = embedq.Broker(sys.argv[1]) if sys.argv[2] == "client" else host
job = broker.job(lambda: 1 / 0, name="job", retry=embedq.RetryPolicy(2, base="1h", jitter="none"))
with broker:
    handle = job.using(unique_key="doc", debounce=0).enqueue()
    while handle.status().state != "retrying":
        time.sleep(0.01)
    print(broker.queue("job").stats().dead, flush=True)
    os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
@pytest.mark.parametrize("role", ["host", "client"])
def test_count_of_failures_survives_a_kill(location, role):
    command = [sys.executable, "-c", KILLED_AFTER_EACH_FAILURE, str(location), role]
    runs = [processes.run(command, capture_output=True, text=True) for _ in range(3)]
    assert [each.stdout.strip() for each in runs] == ["0", "0", "1"], runs[-1].stderr


def test_relayed_call_does_not_supersede_a_direct_one_that_may_be_newer(app):
    sandbox, reindex, runs = app
    reindex.enqueue(-1)
    sandbox.advance("10s")
    reindex.using(headers={OUTBOX_ID_HEADER: "0" * 32}).enqueue(2)
    sandbox.advance("2m")
    assert runs == [(-1, 5), (-1, 65), (2, 65)]


def test_retry_runs_if_its_successor_is_cancelled(app):
    sandbox, reindex, runs = app
    first = reindex.enqueue(-1)
    sandbox.advance("10s")
    assert reindex.enqueue(2).cancel()
    assert first.result() == -1
    assert runs == [(-1, 5), (-1, 65)]


def test_successor_with_the_same_ordering_key_waits_for_the_retries(app):
    sandbox, reindex, runs = app
    for revision in (-1, 2):
        reindex.using(ordering_key="doc").enqueue(revision)
        sandbox.advance("10s")
    sandbox.advance("2m")
    assert runs == [(-1, 5), (-1, 65), (2, 65)]


@pytest.mark.parametrize("ending", ["signal", "cancel", "retry"])
def test_successor_waits_for_a_call_with_steps(sandbox_storage, ending):
    with Sandbox() as sandbox:
        broker, runs = Broker("app.db"), []

        @broker.job(retry=RetryPolicy(base=60, jitter="none"))
        def publish(revision: int):
            if revision == 1:
                embedq.wait_for("approval", timeout="9m")
                if ending == "retry" and current_job().attempt == 1:
                    raise OSError
            runs.append(revision)

        debounced = publish.using(unique_key="doc", debounce="5s")
        first = debounced.enqueue(1)
        sandbox.advance("6s")
        second = debounced.enqueue(2)
        sandbox.advance("5m")
        assert not broker.jobs.run_now([second.id])
        assert first.id in second.why_waiting()
        assert debounced.enqueue(3).id == second.id
        sandbox.advance("6s")
        assert runs == []
        assert first.cancel() if ending == "cancel" else first.signal("approval")
        second.result()
        assert runs == ([3] if ending == "cancel" else [1, 3])


@pytest.mark.parametrize("ordering_key", [None, "doc"])
@pytest.mark.parametrize("wait", [embedq.wait_for, lambda name: embedq.first("f", signals=[name])])
def test_call_that_may_wait_forever_blocks_only_with_an_ordering_key(location, wait, ordering_key):
    started, finish = threading.Event(), threading.Event()

    def review(revision):
        if revision == 1:
            started.set()
            finish.wait(TIMEOUT_S)
            wait("approval")
        return finish.is_set()

    with Broker(location, durability="normal") as broker:
        job = broker.job(review, name="job", concurrency=2)
        debounced = job.using(unique_key="doc", debounce=0, ordering_key=ordering_key)
        first = debounced.enqueue(1)
        assert started.wait(TIMEOUT_S)
        second = debounced.enqueue(2)
        job.enqueue(0).result(TIMEOUT_S)  # the idle thread has passed the successor
        finish.set()
        if ordering_key:
            wait_until(lambda: first.status().state == "suspended")
            assert first.id in second.why_waiting()
            first.signal("approval")
        assert second.result(TIMEOUT_S)


@pytest.mark.parametrize("role", ["host", "client"])
@pytest.mark.parametrize("is_async", [False, True])
def test_call_that_waits_for_the_result_of_its_successor_lets_it_start(location, role, is_async):
    def count(n):
        return n and 1 + debounced.enqueue(n - 1).result(TIMEOUT_S)

    async def acount(n):
        return n and 1 + await (await debounced.aenqueue(n - 1)).aresult(TIMEOUT_S)

    host, broker = Broker(location, durability="normal"), Broker(location, durability="normal")
    job = broker.job(
        acount if is_async else count, name="job", concurrency=3, retry=RetryPolicy(1)
    )
    debounced = job.using(unique_key="doc", debounce=0)
    if role == "client":
        host.wait_until_served()
    try:
        with broker:
            assert debounced.enqueue(2).result(2 * TIMEOUT_S) == 2
    finally:
        host.stop()


def poll(handle):
    return wait_until(lambda: (status := handle.status()).finished and status).result


def wait(handle):
    return handle.result(TIMEOUT_S)


@pytest.mark.parametrize("role", ["host", "client"])
@pytest.mark.parametrize(
    "chain",
    [[poll], [wait, wait], [poll, wait, poll]],
    ids=lambda chain: "-".join(each.__name__ for each in chain),
)
def test_call_that_polls_or_waits_through_other_jobs_lets_its_successor_start(
    location, role, chain
):
    def follow(link, successor):
        is_last = link == len(chain) - 1
        awaited = broker.get_job(successor) if is_last else relay.enqueue(link + 1, successor)
        return chain[link](awaited)

    def reindex(revision):
        return revision if revision == 2 else follow(0, debounced.enqueue(2).id)

    host, broker = Broker(location, durability="normal"), Broker(location, durability="normal")
    options = {"concurrency": 2, "retry": RetryPolicy(1)}
    relay = broker.job(follow, name="relay", queue="other", **options)
    debounced = broker.job(reindex, name="job", **options).using(unique_key="doc", debounce=0)
    if role == "client":
        host.wait_until_served()
    try:
        with broker:
            assert debounced.enqueue(1).result(2 * TIMEOUT_S) == 2
    finally:
        host.stop()


def test_calls_that_wait_for_the_successors_of_each_other_let_them_start(location):
    both_run = threading.Barrier(2)

    def reindex(other):
        if other is None:
            return "successor"
        both_run.wait(TIMEOUT_S)
        return wait(job.using(unique_key=other, debounce=0).enqueue(None))

    with Broker(location, durability="normal") as broker:
        job = broker.job(reindex, name="job", concurrency=4, prefetch=1, retry=RetryPolicy(1))
        handles = [job.using(unique_key=x, debounce=0).enqueue(y) for x, y in ("ab", "ba")]
        assert [each.result(2 * TIMEOUT_S) for each in handles] == ["successor"] * 2


def test_wait_needs_no_connection_of_the_running_job(path):
    """A thread or a forked child can inherit the context of a job without its connection."""
    contexts = []
    with Broker(path, durability="normal") as host:
        host.wait_until_served()
        delayed = host.job(abs, name="abs").using(delay="1h").enqueue(1)
        with Broker(path) as worker:
            job = worker.job(lambda: contexts.append(contextvars.copy_context()), name="job")
            wait(job.enqueue())
        assert {contexts[0].run(delayed.status).state for _ in range(5)} == {"delayed"}
        with pytest.raises(TimeoutError):
            contexts[0].run(delayed.result, 0)


def test_two_status_reads_and_the_waits_of_unrelated_jobs_keep_the_order(location, caplog):
    successors, has_polled = [], threading.Event()

    def watch():
        states = [wait_until(lambda: successors)[0].status().state for _ in range(5)]
        has_polled.set()
        return states

    def reindex(revision):
        if revision == 2:
            return None
        successors.append(successor := debounced.enqueue(2))
        successor.status()
        has_polled.wait(TIMEOUT_S)
        return successor.status().state

    with Broker(location, durability="normal") as broker:
        watcher = broker.job(watch, name="watch", queue="other").enqueue()
        job = broker.job(reindex, name="job", concurrency=2)
        debounced = job.using(unique_key="doc", debounce=0)
        states = {debounced.enqueue(1).result(TIMEOUT_S), *watcher.result(TIMEOUT_S)}
    assert states <= {"queued", "delayed"}
    assert "waits for it" not in caplog.text


KILLED_IN_A_WAIT = """
import os, sys, embedq
broker = embedq.Broker(sys.argv[1], durability="normal")
def reindex(revision):
    if revision == 2 and embedq.current_job().attempt == 1:
        os._exit(9)
    return revision if revision > 1 else broker.get_job(successor()).result(float(sys.argv[3]))
def enqueue():
    return debounced.enqueue(1 + embedq.current_job().attempt).id
def successor():
    return embedq.step("enqueue", enqueue) if sys.argv[2] == "same" else enqueue()
debounced = broker.job(reindex, name="job", concurrency=3).using(unique_key="doc", debounce=0)
with broker:
    first = broker.jobs.list()[-1:] or [debounced.enqueue(1)]
    print(broker.get_job(first[0].id).result(float(sys.argv[3])))
"""


@pytest.mark.slow
@pytest.mark.parametrize(("successor", "result"), [("new", "3"), ("same", "2")])
def test_wait_for_a_successor_ends_after_a_crash_of_both_calls(location, successor, result):
    command = [sys.executable, "-c", KILLED_IN_A_WAIT, str(location), successor, str(TIMEOUT_S)]
    runs = [subprocess.run(command, capture_output=True, text=True, check=False) for _ in range(2)]
    assert [(each.returncode, each.stdout.strip()) for each in runs] == [(9, ""), (0, result)]


def test_only_a_wait_for_the_successor_ends_the_order(sandbox_storage, caplog):
    with Sandbox():
        broker, reasons = Broker("app.db"), []

        @broker.job(concurrency=3, retry=RetryPolicy(1))
        def job(is_first):
            if is_first:
                successor = debounced.enqueue(False)
                debounced.using(unique_key="other", debounce=1).enqueue(False).result()
                reasons.append(successor.why_waiting())
                successor.result("1h")

        debounced = job.using(unique_key="doc", debounce=0)
        first = debounced.enqueue(True)
        first.result()
        broker.backend.events.flush()
    assert first.id in reasons[0]
    assert caplog.text.count(f"because the older call {first.id} waits for it;") == 1


def watch_forever(_, seconds):
    for number in itertools.count():
        embedq.sleep(f"pause {number}", seconds)


@pytest.mark.parametrize(
    ("workflow", "minutes"),
    [
        (lambda child: watch_forever(child, 3600), 0),
        (lambda child: watch_forever(child, 120), 10),
        (lambda _: embedq.wait_for("approval", timeout="90d"), 0),
        (lambda child: embedq.gather("children", [child.call()]), 10),
    ],
    ids=["long sleeps", "short sleeps", "signal", "gather"],
)
def test_suspended_call_delays_its_successor_for_a_limited_time(
    sandbox_storage, caplog, workflow, minutes
):
    with Sandbox() as sandbox:
        broker = Broker("app.db")
        child = broker.job(lambda: embedq.wait_for("never"), name="child")
        job = broker.job(lambda n: n or workflow(child), name="job")
        debounced = job.using(unique_key="doc", debounce=1)
        first = debounced.enqueue(0)
        sandbox.advance("2s")
        second = debounced.enqueue(1)
        for _ in range(minutes - 1):
            sandbox.advance("1m")
        assert not minutes or first.id in second.why_waiting()
        sandbox.advance("3m" if minutes else "2s")
        assert (first.status().state, second.status().state) == ("suspended", "succeeded")
        broker.backend.events.flush()
        assert f"{second.id} starts although the older call {first.id} is" in caplog.text


def test_order_outlasts_the_record_of_a_successor_that_expired():
    with Sandbox() as sandbox:
        broker = Broker("app.db")
        divide = embedq.step.using(retry=RetryPolicy(base="90d", cap="90d", jitter="none"))
        job = broker.job(lambda n: divide("divide", lambda: 1 / n), name="job")
        debounced = job.using(unique_key="doc", debounce=1)
        first = debounced.enqueue(0)
        sandbox.advance("2s")
        debounced.using(ttl="1m").enqueue(1)
        sandbox.advance("1h")
        assert broker.queue("job").dead.purge(all=True) == 1
        sandbox.advance("30d")
        third = debounced.enqueue(2)
        sandbox.advance("1h")
        assert first.id in third.why_waiting()


def test_dead_letter_is_redriven_after_its_successor_was_cancelled(app, jobs):
    sandbox, reindex, _ = app
    first = reindex.using(max_attempts=1).enqueue(-1)
    sandbox.advance("6s")
    assert reindex.enqueue(2).cancel()
    assert jobs.redrive([first.id])


def test_dead_letter_is_not_redriven_after_a_newer_call(app, jobs):
    sandbox, reindex, runs = app
    first = reindex.using(max_attempts=1).enqueue(-1)
    sandbox.advance("6s")
    reindex.enqueue(2)
    for wait in ("1s", "1m", "30d"):  # the newer call waits, has succeeded, and has expired
        sandbox.advance(wait)
        assert not jobs.redrive([first.id])
    assert first.status().state == "failed"
    assert runs == [(-1, 5), (2, 11)]


def test_waiting_successor_uses_none_of_the_rate():
    with Sandbox() as sandbox:
        job = Broker("app.db").job(lambda n: n and embedq.sleep("nap", 60), name="job", rate="3/h")
        debounced = job.using(unique_key="doc", debounce=1)
        for argument in (1, 0):
            handle = debounced.enqueue(argument)
            sandbox.advance("2s")
        sandbox.advance("2m")
        assert handle.status().state == "succeeded"


@pytest.mark.parametrize("debounce", [0, 0.01])
def test_result_of_a_call_that_always_fails_is_that_of_its_successor(location, debounce):
    started, finish = threading.Event(), threading.Event()

    def reindex(revision):
        if revision == 1:
            started.set()
            finish.wait(TIMEOUT_S)
            raise embedq.Retry("1h")
        return finish.is_set()

    with Broker(location, durability="normal") as broker:
        job = broker.job(reindex, name="job", concurrency=2)
        first = job.using(unique_key="doc", debounce=debounce).enqueue(1)
        assert started.wait(TIMEOUT_S)
        second = job.using(unique_key="doc", debounce=0).enqueue(2)
        job.enqueue(0).result(TIMEOUT_S)  # the idle thread has passed the successor
        finish.set()
        assert first.result(TIMEOUT_S) is second.result(TIMEOUT_S) is True


def test_calls_of_one_batch_replace_each_other(app, jobs):
    sandbox, reindex, runs = app
    calls = [reindex.call(1), reindex.using(unique_key="other").call(9), reindex.call(2)]
    first, _, second = jobs.enqueue_many(calls)
    assert asyncio.run(reindex.aenqueue(3)).id == second.id == first.id
    sandbox.advance("1m")
    assert [revision for revision, _ in runs] == [3, 9]


def test_call_with_another_ordering_key_is_stored_separately(app):
    sandbox, reindex, runs = app
    for revision, key in enumerate("aab"):
        reindex.using(ordering_key=key).enqueue(revision)
    sandbox.advance("1m")
    assert runs == [(1, 5), (2, 5)]


def test_ttl_counts_from_the_newest_call(app):
    sandbox, reindex, runs = app
    for revision in range(3):
        reindex.using(ttl="6s").enqueue(revision)
        sandbox.advance("4s")
    sandbox.advance("1m")
    assert runs == [(2, 13)]


def test_sandbox_lists_the_newest_arguments():
    with Sandbox() as sandbox:
        job = Broker("app.db").job(lambda n: n, name="job")
        for n in range(3):
            job.using(unique_key="a", debounce=1).enqueue(n)
        assert sandbox.calls(job) == [call(2)]


def test_released_call_with_a_stored_step_keeps_its_arguments(idle):
    job = idle.job(lambda n: n, name="job").using(unique_key="a", debounce=0)
    first, delivery = job.enqueue(1), idle.queue("job").get(timeout=0)
    idle.backend.admin.job_save_step("job", delivery.seq, delivery.lease.counter, "step", b"1")
    delivery.release()
    assert job.enqueue(2).id != first.id
    assert first.status().args == [1]


@pytest.mark.parametrize("role", ["host", "client"])
def test_prefetched_call_is_replaced(path, role):
    started, finish, runs = threading.Event(), threading.Event(), []
    producer, worker = Broker(path, durability="normal"), Broker(path, durability="normal")

    def reindex(revision):
        if revision == "slow":
            started.set()
            finish.wait(TIMEOUT_S)
        runs.append(revision)

    job = producer.job(reindex, name="job")
    worker.job(reindex, name="job", prefetch=500)
    (worker if role == "host" else producer).wait_until_served()
    debounced = job.using(unique_key="doc", debounce=0)
    first = producer.jobs.enqueue_many(
        [*map(job.call, [*range(50), "slow"]), debounced.call("old")]
    )
    with worker:
        assert started.wait(TIMEOUT_S)
        second = debounced.enqueue("new")
        finish.set()
        second.result(TIMEOUT_S)
    producer.stop()
    assert second.id == first[-1].id
    assert runs[50:] == ["slow", "new"]


def test_last_arguments_of_concurrent_producers_always_run(location):
    with Broker(location, durability="normal") as broker:
        seen = {}
        job = broker.job(seen.__setitem__, name="job", concurrency=2)

        def produce(key):
            for revision in range(40):
                job.using(unique_key=key, debounce=0).enqueue(key, revision)

        threads = [threading.Thread(target=produce, args=[key]) for key in "abc"]
        [thread.start() for thread in threads]
        [thread.join() for thread in threads]
        wait_until(lambda: not broker.queue("job").stats().length)
        assert seen == dict.fromkeys("abc", 39)


@pytest.mark.parametrize(
    ("options", "argument"),
    [
        ({"debounce": 1}, "debounce"),
        ({"debounce": 1, "dedup_key": "a"}, "debounce"),
        ({"unique_key": "a", "debounce": 5, "ttl": 2}, "ttl"),
        ({"unique_key": "a", "max_delay": 1}, "max_delay"),
        ({"unique_key": "a", "debounce": 2, "max_delay": 1}, "max_delay"),
        ({"unique_key": "a", "debounce": -1}, "debounce"),
        ({"unique_key": "a", "debounce": "soon"}, "debounce"),
        ({"unique_key": "a", "debounce": 1, "delay": 1}, "delay"),
        ({"unique_key": "a", "debounce": 1, "unique_until": "finish"}, "unique_until"),
    ],
)
def test_invalid_options(idle, options, argument):
    with pytest.raises(InvalidOption) as caught:
        idle.job(print, name="job").using(**options)
    assert caught.value.details["argument"] == argument


def test_gather_refuses_debounced_calls():
    with Sandbox():
        broker = Broker("app.db")
        child = broker.job(lambda: 1, name="child").using(unique_key="a", debounce=1)
        parent = broker.job(lambda: embedq.gather("all", [child.call()]), name="parent")
        with pytest.raises(JobFailed, match="cannot debounce"):
            parent.enqueue().result()
