"""A call that runs past its timeout keeps its keys until it returns or its process ends."""

import asyncio
import json
import multiprocessing
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from embedq import (
    Batch,
    Broker,
    JobFailed,
    RetryPolicy,
    StaleLease,
    StoreClosed,
    current_job,
    step,
)
from embedq.app.database_copy import copy_database
from embedq.cli.commands.doctor_workers import check_workers
from embedq.workers import shutdown
from embedq.workers.calling import timed_out_calls
from embedq.workers.pools import task_pool, thread_pool
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, kill, lines_until, run

pytestmark = pytest.mark.slow

AT_ONCE = RetryPolicy(3, base=0)
#: The options of the job and of its calls.
KEYS = {
    "ordering": ({}, {"ordering_key": "k"}),
    "concurrency": ({"concurrency_per_key": 1, "limit_key": lambda _: "k"}, {}),
    "unique": ({}, {"unique_key": "k"}),
    "debounce": ({}, {"unique_key": "k", "debounce": 0.001}),
}


class Application:
    """A job whose first attempt with "hang" ignores its timeout until `finish` is set."""

    def __init__(self, broker):
        self.broker = broker
        self.finish = threading.Event()
        self.log = []

    def work(self, name: str):
        label = f"{name} {current_job().attempt}"
        self.log.append(label)
        if label == "hang 1":
            self.finish.wait(TIMEOUT_S)
            with suppress(StaleLease):
                current_job().progress(1)
                self.log.append("progress was stored")
            self.log.append("returned")

    async def async_work(self, name: str):
        call = asyncio.ensure_future(asyncio.to_thread(self.work, name))
        while not call.done():
            with suppress(asyncio.CancelledError):
                await asyncio.shield(call)

    def start(self, pool="thread", **options):
        """Return the job. "task thread" is a `def` job in the queue of async jobs."""
        options = {"name": "work", "retry": AT_ONCE, "concurrency": 2, **options}
        function = self.async_work if pool in {"task", "thread task"} else self.work
        if pool == "task thread":
            self.broker.job(self.async_work, name="other", queue="q")
            job = self.broker.job(function, **options).using(queue="q")
        else:
            job = self.broker.job(function, queue="q", **options)
        if pool == "thread task":
            self.broker.job(self.work, name="other", queue="q")
        self.broker.start()
        return job

    def hang(self, job):
        """Return the handle of a call that keeps its keys."""
        handle = job.using(timeout=0.2).enqueue("hang")
        wait_until(lambda: handle.status().warnings)
        return handle


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr("embedq.workers.calling.timeout_monitor._TICK_S", (0.02, 0.02))
    monkeypatch.setattr("embedq.app.running.process_reporter.REPORT_INTERVAL_S", 0.05)
    monkeypatch.setattr(timed_out_calls, "_REPORT_INTERVAL_S", 0.05)
    for module in (thread_pool, task_pool):
        monkeypatch.setattr(module, "CANCEL_GRACE_S", 0.02)


@pytest.fixture(params=["host", "client"])
def app(request, location):
    with ExitStack() as stack:
        if request.param == "client":
            host = stack.enter_context(Broker(location, role="host", durability="normal"))
            host.wait_until_served()
        app = Application(Broker(location, durability="normal"))
        stack.callback(app.broker.stop)
        stack.callback(app.finish.set)
        yield app


@pytest.mark.parametrize(
    ("pool", "key"),
    [
        *(("thread", key) for key in KEYS),
        ("task", "ordering"),
        ("task thread", "ordering"),
        ("thread task", "concurrency"),
    ],
)
def test_retry_and_later_calls_wait_until_the_function_returns(app, pool, key):
    job = app.start(pool, **KEYS[key][0]).using(**KEYS[key][1])
    first = app.hang(job)
    second = job.enqueue("next")
    assert (second.id == first.id) == (key == "unique")
    assert first.status().state == "running"
    for handle in (first, second):
        wait_until(lambda: "exceeded its timeout" in (handle.why_waiting() or ""))  # noqa: B023
    assert app.log == ["hang 1"]
    app.finish.set()
    app.broker.join(TIMEOUT_S)
    assert app.log[:2] == ["hang 1", "returned"]
    status = first.status()
    assert [each.error.type for each in status.failures] == ["Timeout"]
    assert not status.warnings
    assert second.status().state == "succeeded"


@pytest.mark.parametrize(
    ("pool", "options"),
    [
        ("thread", {}),
        ("task", {}),
        ("task thread", {}),
        ("thread", {"unique_key": "k", "unique_until": "start"}),
    ],
)
def test_call_without_a_key_is_retried_while_it_runs(app, pool, options):
    if pool == "thread":  # The limit of another job does not apply.
        app.broker.job(app.work, name="limited", queue="q", **KEYS["concurrency"][0])
    job = app.start(pool).using(timeout=0.2, **options)
    job.enqueue("hang").result(TIMEOUT_S)
    assert app.log == ["hang 1", "hang 2"]


def test_last_attempt_keeps_its_key_but_not_its_slot(app):
    job = app.start(concurrency=1, retry=RetryPolicy(1))
    first = app.hang(job.using(ordering_key="k"))
    second = job.using(ordering_key="k").enqueue("next")
    job.enqueue("free").result(TIMEOUT_S)

    def findings():
        return [each.what for each in check_workers(app.broker.backend.admin.processes())]

    wait_until(lambda: any("keeps the keys of 1 message" in each for each in findings()))
    wait_until(lambda: [(each.running, each.stuck) for each in workers(app.broker)] == [(0, 1)])
    app.finish.set()
    second.result(TIMEOUT_S)
    assert app.log == ["hang 1", "free 1", "returned", "next 1"]
    with pytest.raises(JobFailed):
        first.result(TIMEOUT_S)


def workers(broker):
    return [each for each in broker.workers() if each.running or each.stuck]


@pytest.mark.parametrize("pool", ["thread", "task"])
def test_forced_cancellation_frees_the_keys(app, pool):
    job = app.start(pool).using(ordering_key="k")
    first, second = app.hang(job), job.enqueue("next")
    assert not first.cancel()
    assert first.cancel(force=True)
    second.result(TIMEOUT_S)
    assert app.broker.stop(2 * TIMEOUT_S).stuck == 1  # It has not waited for the function.
    assert app.log == ["hang 1", "next 1"]


@pytest.mark.parametrize("pool", ["thread", "task"])
@pytest.mark.parametrize("grace", [TIMEOUT_S, 0])
def test_stop_waits_for_the_grace_period_and_counts_the_attempt(app, location, pool, grace):
    handle = app.hang(app.start(pool).using(ordering_key="k"))
    if grace:
        app.broker.on("drain_started", lambda _: app.finish.set())
    report = app.broker.stop(grace)
    assert (report.stuck, report.released, report.unconfirmed) == (0 if grace else 1, 0, 0)
    app.finish.set()
    with Broker(location, durability="normal") as broker:
        failures = wait_until(lambda: broker.get_job(handle.id).status().failures)
        assert [each.error.type for each in failures] == ["Timeout"]


@pytest.fixture
def host(location):
    with Broker(location, role="host", durability="normal") as broker:
        broker.wait_until_served()
        yield broker


@pytest.fixture
def client_app(host, location):
    app = Application(Broker(location, durability="normal"))
    yield app
    app.finish.set()
    app.broker.stop()


@pytest.mark.parametrize("successor", ["host", "restart"])
@pytest.mark.parametrize("key", ["ordering", "concurrency", "unique"])
def test_stopped_client_keeps_the_keys_until_the_thread_returns(host, client_app, key, successor):
    app, (options, call_options) = client_app, KEYS[key]
    first = app.hang(app.start(**options).using(**call_options))
    report = app.broker.stop(0)
    assert (report.stuck, report.released, report.unconfirmed) == (1, 0, 0)
    if successor == "restart":
        app.broker.start()
        job = app.broker.jobs.declared("work")
    else:
        job = host.job(app.work, name="work", queue="q", retry=AT_ONCE, concurrency=2, **options)
    second = job.using(**call_options).enqueue("next")
    assert (second.id == first.id) == (key == "unique")
    assert "exceeded its timeout" in wait_until(second.why_waiting)
    assert app.log == ["hang 1"]
    app.finish.set()
    second.result(TIMEOUT_S)
    assert app.log[:2] == ["hang 1", "returned"]
    assert [each.error.type for each in host.get_job(first.id).status().failures] == ["Timeout"]
    wait_until(lambda: "embedq-kept-leases" not in {each.name for each in threading.enumerate()})


@pytest.mark.parametrize(
    ("pool", "key", "successor"),
    [
        ("thread", "concurrency", "restart"),
        ("task thread", "ordering", "other"),
        ("thread", "unique", "third"),
    ],
)
def test_stopped_broker_keeps_the_keys_until_the_thread_returns(
    app, location, pool, key, successor
):
    options, call_options = KEYS[key]
    first = app.hang(app.start(pool, **options).using(**call_options))
    report = app.broker.stop(0)
    assert (report.stuck, report.released, report.unconfirmed) == (1, 0, 0)
    if successor == "third":  # The next host must leave the keys to the one that follows it.
        with Broker(location, durability="normal") as between:
            assert between.get_job(first.id).status().state == "running"
    broker = app.broker if successor == "restart" else Broker(location, durability="normal")
    if successor != "restart":
        broker.job(app.work, name="work", queue="q", retry=AT_ONCE, concurrency=2, **options)
    with broker:
        job = broker.jobs.declared("work").using(queue="q")
        second = job.using(**call_options).enqueue("next")
        assert "exceeded its timeout" in wait_until(second.why_waiting)
        assert app.log == ["hang 1"]
        app.finish.set()
        second.result(TIMEOUT_S)
        assert app.log[:2] == ["hang 1", "returned"]
        # With PostgreSQL, a change of the host follows, which can outlast the retry's timeout.
        failures = broker.get_job(first.id).status().failures
        assert {each.error.type for each in failures} == {"Timeout"}
    wait_until(lambda: "embedq-kept-leases" not in {each.name for each in threading.enumerate()})


@pytest.mark.parametrize("role", ["host", "client"])
def test_task_on_the_applications_loop_keeps_its_keys_after_stop(path, role):
    async def main(app):
        job = app.broker.job(app.async_work, name="work", queue="q", retry=AT_ONCE)
        job = job.using(ordering_key="k")
        async with app.broker:
            await asyncio.to_thread(app.hang, job)
        async with app.broker:
            second = await job.aenqueue("next")
            assert "exceeded its timeout" in await asyncio.to_thread(second.why_waiting)
            app.finish.set()
            await second.aresult(TIMEOUT_S)

    with ExitStack() as stack:
        if role == "client":
            stack.enter_context(Broker(path, role="host")).wait_until_served()
        app = Application(Broker(path, durability="normal", grace=0))
        stack.callback(app.finish.set)
        asyncio.run(main(app))
    assert app.log == ["hang 1", "returned", "hang 2", "next 1"]


@pytest.mark.parametrize("ending", ["kill", "exit", "cancel", "kill without a host"])
def test_next_host_frees_the_keys_of_a_stopped_host(path, ending):
    app = Application(Broker(path, role="host", durability="normal"))
    with start_program(path, "worker") as worker, ExitStack() as stack:
        stack.callback(app.broker.stop)
        stack.callback(kill, worker)
        lines_until(worker, "ready")
        worker.stdin.write("stop\n")
        worker.stdin.flush()
        lines_until(worker, "stopped")
        if ending == "kill without a host":
            kill(worker)
        second = app.start().using(ordering_key="k").enqueue("next")
        (first,) = {each.id for each in app.broker.jobs.list()} - {second.id}
        if ending != "kill without a host":
            assert "exceeded its timeout" in second.why_waiting()
            assert app.log == []
        if ending == "cancel":
            assert app.broker.get_job(first).cancel(force=True)
        elif ending == "exit":
            worker.stdin.close()
        else:
            kill(worker)
        second.result(TIMEOUT_S)
        if ending != "cancel":
            assert app.log == ["hang 2", "next 1"]
            failures = app.broker.get_job(first).status().failures
            assert [each.error.type for each in failures] == ["Timeout"]
        wait_until(lambda: not list(Path(path).parent.rglob("*.outcomes")))


def run_script(path, ending):
    """Return the lines of output of `timed_out_script`."""
    command = [sys.executable, Path(__file__).with_name("timed_out_script.py"), path, ending]
    result = run(command, check=True, capture_output=True, text=True)
    assert "Traceback" not in result.stderr
    return result.stdout.splitlines()


def test_exit_of_a_stopped_host_commits_the_outcome(path):
    assert run_script(path, "exit") == ["dead"]
    command = [sys.executable, "-m", "embedq", "dead", "list", "--json", "--db", path]
    letter = json.loads(run(command, check=True, capture_output=True, text=True).stdout)
    assert "max_attempts" in str(letter)


def test_exit_of_a_stopped_host_does_not_create_a_deleted_database(tmp_path):
    run_script(tmp_path / "folder" / "q.db", "delete")
    assert not (tmp_path / "folder").exists()


@pytest.mark.parametrize("is_copied", [False, True])
def test_next_host_reports_the_outcome_that_a_dead_process_has_left(path, tmp_path, is_copied):
    assert run_script(path, "os._exit") == []
    if is_copied:
        copy_database(str(path), path := str(tmp_path / "copy.db"), lambda *_: None)
    broker, events = Broker(path, durability="normal"), []
    broker.on("dead", events.append)
    with broker:
        (job,) = broker.jobs.list()
        assert [each.error.type for each in broker.get_job(job.id).status().failures] == [
            "Timeout"
        ]
    assert is_copied or len(events) == 1


@pytest.mark.parametrize("pool", ["thread", "task"])
@pytest.mark.parametrize("key", ["k", None])
def test_stop_directly_after_the_timeout_keeps_only_keys(app, location, monkeypatch, pool, key):
    for module in (thread_pool, task_pool):
        monkeypatch.setattr(module, "CANCEL_GRACE_S", TIMEOUT_S)
    has_timed_out = threading.Event()
    app.broker.on("handler_timeout", lambda _: has_timed_out.set())
    handle = app.start(pool).using(timeout=0.2, ordering_key=key).enqueue("hang")
    assert has_timed_out.wait(TIMEOUT_S)
    report = app.broker.stop(0)
    assert (report.stuck, report.released, report.unconfirmed) == (1, 0, 0)
    with Broker(location, durability="normal") as broker:
        handle = broker.get_job(handle.id)
        # The own loop of a stopped broker is closed, which ends its tasks.
        if pool == "thread" or key is None:
            assert handle.status().state == ("running" if key else "retrying")
        app.finish.set()
        failures = wait_until(lambda: handle.status().failures)
        assert [each.error.type for each in failures] == ["Timeout"]


@pytest.mark.parametrize("pool", ["thread", "task thread"])
def test_call_that_a_drain_abandons_keeps_its_ordering_key(app, location, monkeypatch, pool):
    monkeypatch.setattr(shutdown, "CANCEL_GRACE_S", 0.02)
    first = app.start(pool).using(ordering_key="k").enqueue("hang")
    wait_until(lambda: app.log)
    report = app.broker.stop(0)
    assert (report.stuck, report.finished, report.released, report.unconfirmed) == (1, 0, 0, 0)
    successor = Application(Broker(location, durability="normal"))
    successor.finish.set()
    with ExitStack() as stack:
        stack.callback(successor.broker.stop)
        job = successor.start()
        second = job.using(ordering_key="k").enqueue("next")
        job.using(ordering_key="other").enqueue("free").result(TIMEOUT_S)
        assert successor.log == ["free 1"]
        assert "timeout" not in second.why_waiting()
        app.finish.set()
        second.result(TIMEOUT_S)
        assert not successor.broker.get_job(first.id).status().failures
    assert [each for each in successor.log if each.endswith("1")] == ["free 1", "hang 1", "next 1"]


ABANDONING_CLIENT = """
import os, sys, threading
from embedq import Broker
from embedq.workers import shutdown

shutdown.CANCEL_GRACE_S = 0.02
broker, has_started = Broker(sys.argv[1]), threading.Event()
broker.queue("q").consumer(lambda _: (has_started.set(), threading.Event().wait()))
broker.start()
has_started.wait()
broker.stop(0)
os._exit(0)
"""


@pytest.mark.slow
def test_abrupt_exit_after_a_drain_uses_no_attempt_of_the_abandoned_call(path):
    with Broker(path, durability="normal") as broker:
        queue = broker.queue("q", max_attempts=1)
        queue.put("a", ordering_key="k")
        run([sys.executable, "-c", ABANDONING_CLIENT, path], check=True)
        assert queue.get(TIMEOUT_S).attempt == 1


def test_coroutine_that_blocks_past_its_timeout_keeps_its_keys_after_stop(path, monkeypatch):
    monkeypatch.setattr(shutdown, "SETTLE_TIMEOUT_S", 0.05)
    app = Application(Broker(path, durability="normal"))

    @app.broker.job(name="work", queue="q", retry=AT_ONCE, timeout=0.2)
    async def work(name: str):
        app.work(name)

    with ExitStack() as stack:
        stack.callback(app.finish.set)
        app.broker.start()
        first = work.using(ordering_key="k").enqueue("hang")
        wait_until(lambda: app.log)
        report = app.broker.stop(0)  # This takes longer than the timeout.
        assert (report.stuck, report.released, report.unconfirmed) == (1, 0, 0)
        stack.enter_context(app.broker)
        second = work.using(ordering_key="k", timeout=TIMEOUT_S).enqueue("next")
        assert app.broker.get_job(first.id).status().state == "running"
        app.finish.set()
        second.result(TIMEOUT_S)
    assert app.log == ["hang 1", "returned", "hang 2", "next 1"]


def test_broker_with_the_host_role_can_restart_while_a_call_keeps_its_keys(location):
    app = Application(Broker(location, role="host", durability="normal"))
    with ExitStack() as stack:
        stack.callback(app.broker.stop)
        stack.callback(app.finish.set)
        job = app.start().using(ordering_key="k")
        app.hang(job)
        app.broker.stop(0)
        app.broker.start()
        second = job.enqueue("next")
        job.using(ordering_key="other").enqueue("free").result(TIMEOUT_S)
        assert second.why_waiting()
        app.finish.set()
        second.result(TIMEOUT_S)
    assert app.log == ["hang 1", "free 1", "returned", "hang 2", "next 1"]


def test_stopped_client_that_keeps_keys_has_no_other_messages(host, client_app):
    app = client_app
    app.hang(app.start().using(ordering_key="k"))
    queue = app.broker.queue("pulled", int)
    queue.put(1)
    delivery = queue.get(timeout=TIMEOUT_S)
    with ThreadPoolExecutor(1) as executor:
        waiting = executor.submit(queue.get)
        wait_until(lambda: host.backend.admin.group_stats("pulled", "default").waiters)
        app.broker.stop(0)
        assert isinstance(waiting.exception(TIMEOUT_S), StoreClosed)
    queue = host.queue("pulled", int)
    queue.put(2)
    received = [queue.get(timeout=TIMEOUT_S) for _ in range(2)]
    assert sorted((each.body, each.attempt) for each in received) == [(delivery.body, 1), (2, 1)]


def test_exit_of_a_stopped_client_frees_the_keys_without_a_crash(host, location):
    with start_program(location, "worker") as worker, ExitStack() as stack:
        stack.callback(kill, worker)
        lines_until(worker, "ready")
        worker.stdin.write("stop\n")
        worker.stdin.flush()
        lines_until(worker, "stopped")
        (job,) = host.jobs.list()
        assert job.state == "running"
        worker.stdin.close()
        assert worker.wait(TIMEOUT_S) == 0
    assert [each.error.type for each in host.get_job(job.id).status().failures] == ["Timeout"]


@pytest.mark.parametrize("ending", ["stop", "return", "thread"])
@pytest.mark.parametrize("method", multiprocessing.get_all_start_methods())
def test_end_of_a_multiprocessing_child_frees_the_keys_without_a_crash(path, method, ending):
    program = Path(__file__).with_name("timed_out_child.py")
    with Broker(path, durability="normal") as host:
        host.wait_until_served()
        run([sys.executable, program, str(path), method, ending], check=True)
        (job,) = host.jobs.list()
        failures = wait_until(lambda: host.get_job(job.id).status().failures)
    assert [each.error.type for each in failures] == ["Timeout"]


def test_stopped_client_disconnects_after_a_forced_cancellation(host, client_app):
    app = client_app
    handle = app.hang(app.start().using(ordering_key="k"))
    app.broker.stop(0)
    assert host.get_job(handle.id).cancel(force=True)
    wait_until(lambda: "embedq-kept-leases" not in {each.name for each in threading.enumerate()})
    assert app.log == ["hang 1"]


def test_retry_does_not_repeat_a_step_that_finishes_after_the_timeout(app):
    def work():
        app.log.append("started")
        app.finish.wait(TIMEOUT_S)

    @app.broker.job(name="steps", retry=AT_ONCE)
    def steps(name: str):
        step("work", work)

    app.broker.start()
    handle = app.hang(steps.using(ordering_key="k"))
    app.finish.set()
    handle.result(TIMEOUT_S)
    assert (handle.status().attempts, app.log) == (2, ["started"])


def test_batch_keeps_only_its_messages_with_a_key(app):
    queue, seen = app.broker.queue("q", str), Counter()

    @queue.consumer(batch=2, timeout=0.2, retry=AT_ONCE)
    def handle(batch: Batch[str]):
        is_first = not seen
        seen.update(batch)
        if is_first:
            app.finish.wait(TIMEOUT_S)

    queue.put("keyed", ordering_key="k")
    queue.put("plain")
    queue.put("later", ordering_key="k")
    app.broker.start()
    wait_until(lambda: seen["plain"] == 2)
    queue.put("last")
    wait_until(lambda: seen["last"])
    assert (seen["keyed"], seen["later"]) == (1, 0)
    app.finish.set()
    app.broker.join(TIMEOUT_S)
    assert (seen["keyed"], seen["later"]) == (2, 1)


def start_program(location, role):
    program = Path(__file__).with_name("timed_out_program.py")
    return Popen(
        [sys.executable, program, str(location), role], stdin=PIPE, stdout=PIPE, text=True
    )


def test_keys_survive_a_failover(location):
    app = Application(Broker(location, durability="normal"))
    with start_program(location, "host") as host, ExitStack() as stack:
        stack.callback(app.broker.stop)
        stack.callback(app.finish.set)
        stack.callback(kill, host)
        lines_until(host, "ready")
        job = app.start()
        first = app.hang(job.using(ordering_key="k"))
        second = job.using(ordering_key="k").enqueue("next")
        kill(host)
        job.enqueue("free").result(TIMEOUT_S)
        wait_until(lambda: first.status().warnings)
        app.finish.set()
        second.result(TIMEOUT_S)
        assert app.log == ["hang 1", "free 1", "returned", "hang 2", "next 1"]


@pytest.mark.parametrize("role", ["host", "client"])
def test_end_of_the_process_frees_the_keys(location, role):
    app = Application(Broker(location, durability="normal"))
    with ExitStack() as stack:
        stack.callback(app.broker.stop)
        if role == "client":
            app.broker.wait_until_served()
        worker = stack.enter_context(start_program(location, "worker"))
        stack.callback(kill, worker)
        lines_until(worker, "ready")
        second = app.start().using(ordering_key="k").enqueue("next")
        wait_until(lambda: "exceeded its timeout" in (second.why_waiting() or ""))
        kill(worker)
        second.result(TIMEOUT_S)
        assert app.log == ["hang 2", "next 1"]
