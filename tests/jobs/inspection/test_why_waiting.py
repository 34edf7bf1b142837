"""`JobHandle.why_waiting` and `Broker.workers`, with their commands."""

import asyncio
import itertools
import os
import re
import threading
import time
from contextlib import ExitStack

import pytest

import embedq
import embedq.web
from embedq import Broker, RetryPolicy
from embedq.access.status_reader import open_reader
from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.dispositions import AckWithResult
from embedq.broker.jobs import blockers
from embedq.broker.settlement.retries import CrashTask
from embedq.message import ErrorInfo
from embedq.storage.ops import OpenSession
from embedq.storage.read.reader import DatabaseReader
from embedq.testing import Sandbox
from tests.cli.conftest import Command
from tests.jobs import deploy
from tests.jobs.hosts import worker_process
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.web.harness import TOKEN, Client
from tests.workers.claim_sizes import make_claim_sizes_deterministic

CAUSES = {
    "due": "not due until",
    "paused": "is paused",
    "ordering key": "same ordering key",
    "rate": "the rate limit of 1/h",
    "rate per key": "its rate limit of 1/h",
    "concurrency per key": "concurrency limit of 1",
    "busy": "are busy",
}
COMBINATIONS = [
    *((each,) for each in CAUSES),
    *(pytest.param(each, marks=pytest.mark.slow) for each in itertools.combinations(CAUSES, 2)),
    tuple(CAUSES),
]


def named_causes(handle):
    sentence = (handle.why_waiting() or "").lower()
    return {cause for cause, text in CAUSES.items() if text in sentence}


def await_state(handle, state):
    wait_until(lambda: handle.status().state == state)


@pytest.mark.parametrize("causes", COMBINATIONS, ids="+".join)
@pytest.mark.broker(virtual_time=True)
def test_named_causes_are_true_and_removing_them_lets_the_job_run(broker, clock, causes):
    finish, active = threading.Event(), set(causes)
    options = {"concurrency": 1 if "busy" in active else 2}
    if "rate" in active:
        options["rate"] = "1/h"
    if "rate per key" in active:
        options.update(rate_per_key="1/h", limit_key=lambda _: "key")
    if "concurrency per key" in active:
        options.update(concurrency_per_key=1, limit_key=lambda _: "key")
    broker.job(lambda: None, name="other", queue="q")
    job = broker.job(lambda hold: hold and finish.wait(), name="work", queue="q", **options)
    job = job.using(ordering_key="key") if "ordering key" in active else job
    queue, held = broker.queue("q"), {"ordering key", "concurrency per key", "busy"}
    try:
        first = job.enqueue(True)
        await_state(first, "running")
        assert first.why_waiting() is None
        if "paused" in active:
            queue.pause()
        handle = (job.using(delay="1d") if "due" in active else job).enqueue(False)
        remedies = [
            ({"due"}, handle.run_now),
            ({"rate", "rate per key"}, lambda: clock.advance(3601)),
            (held, lambda: (finish.set(), await_state(first, "succeeded"))),
            ({"paused"}, queue.resume),
        ]
        for removed, remedy in remedies:
            if not active & removed:
                continue
            # Limits and busy workers are not named until the job is due.
            expected = active & {"due", "paused", "ordering key"} if "due" in active else active
            wait_until(lambda expected=expected: named_causes(handle) == expected)
            assert handle.status().attempts == 0
            if expected & held - {"busy"}:
                assert first.id in handle.why_waiting()
            remedy()
            active -= removed
        queue.pause()
        queue.resume()  # wakes the consumers, which do not notice that the virtual clock has moved
        await_state(handle, "succeeded")
        assert handle.why_waiting() is None
    finally:
        finish.set()


def test_waits_retries_and_the_sandbox():
    broker, later = Broker(":memory:"), RetryPolicy(base="1m", jitter="none")

    @broker.job(name="work", retry=later)
    def work(kind: str) -> None:
        {
            "sleep": lambda: embedq.sleep("nap", "1h"),
            "signal": lambda: embedq.wait_for("go"),
            "gather": lambda: embedq.gather("all", [work.call("signal"), work.call("signal")]),
            "step": lambda: embedq.step.using(retry=later)("charge", lambda: 1 / 0),
            "retry": lambda: 1 / 0,
        }[kind]()

    with Sandbox() as sandbox:
        expected = {
            "sleep": r"sleeps in 'nap' until .* UTC \(in 1h 0m\)\.$",
            "signal": r"^The job waits for the signal 'go'\.$",
            "gather": "2 of 2 children in gather 'all'; its child .* because it waits for the sig",
            "step": "Step 'charge' has failed, and its retry is due at",
            "retry": "Attempt 1 has failed, and the retry is due at",
        }
        handles = {kind: work.enqueue(kind) for kind in expected}
        assert "sandbox" in handles["sleep"].why_waiting()
        sandbox.advance(0)
        for kind, pattern in expected.items():
            assert re.search(pattern, handles[kind].why_waiting())
        assert broker.workers() == []
        assert {each.status().attempts for each in handles.values()} == {1}


def test_missing_worker_unknown_name_and_stopped_application(path):
    broker, run = Broker(path, durability="normal"), Command(path)
    job = broker.job(lambda: None, name="work", queue="q")
    handle = job.enqueue()
    assert handle.why_waiting() == f"No worker consumes queue 'q' in {path}."
    with broker:
        handle.result(TIMEOUT_S)
        unknown = broker.get_job(broker.queue("q").put({"job": "renamed"}).id)
        await_state(unknown, "retrying")
        assert "knows a job named 'renamed'" in unknown.why_waiting()
        broker.queue("q").pause()
        handle = job.enqueue()
    expected = f"Queue 'q' is paused; the application is not running on {path}."
    assert handle.why_waiting() == run.json("jobs", "show", handle.id)["why_waiting"] == expected
    assert broker.workers() == run.json("workers")["workers"] == []
    assert "no workers" in run.ok("workers")
    with Broker(path) as other:  # the stopped broker asks this host
        other.wait_until_served()
        expected = f"Queue 'q' is paused; no worker consumes queue 'q' in {path}."
        assert handle.why_waiting() == expected


def test_parent_names_the_reason_of_a_descendant(path):
    broker, run = Broker(path, durability="normal"), Command(path)
    leaf = broker.job(lambda: None, name="leaf")
    middle = broker.job(lambda: embedq.gather("inner", [leaf.call()]), name="middle")
    top = broker.job(lambda: embedq.gather("outer", [middle.call()]), name="top")
    expected = r"'outer'; its child 'middle' .* its child 'leaf' .* because queue 'leaf' is paused"
    with broker:
        broker.queue("leaf").pause()
        handle = top.enqueue()
        wait_until(lambda: re.search(expected, handle.why_waiting() or ""))
    assert re.search(expected, run.json("jobs", "show", handle.id)["why_waiting"])


def test_reason_of_a_child_is_redacted(path):
    with Broker(path, durability="normal", redact_args=["token"]) as broker:
        child = broker.job(lambda token: embedq.wait_for(f"go {token}"), name="child")
        calls = [child.call(token="hidden-value")]
        handle = broker.job(lambda: embedq.gather("all", calls), name="parent").enqueue()
        wait_until(lambda: "signal 'go " in (handle.why_waiting() or ""))
        shown = Command(path).json("jobs", "show", handle.id)["why_waiting"]
        page = Client(embedq.web.app(broker, token=TOKEN)).page("/job", id=handle.id)
    for text in (shown, page):
        assert "because it waits for the signal" in text
        assert "hidden-value" not in text


@pytest.mark.broker(virtual_time=True)
def test_cancelled_job_has_a_duration_only_if_it_was_running(broker, clock):
    finish, later = threading.Event(), RetryPolicy(base="1h", jitter="none")
    job = broker.job(lambda hold: finish.wait() if hold else 1 / 0, name="work", retry=later)
    retrying, running, queued = job.enqueue(False), job.enqueue(True), job.enqueue(True)
    try:
        await_state(running, "running")
        clock.advance(5)
        assert all(each.cancel(force=True) for each in (queued, retrying, running))
        assert [each.duration_s for each in broker.jobs.list()] == [None, 5, None]
    finally:
        finish.set()


@pytest.mark.parametrize("failure", ["frozen", PermissionError, embedq.InsecurePermissions])
def test_show_reads_the_file_if_the_host_cannot_be_asked(path, monkeypatch, failure):
    def refuse(*_):
        raise failure("refused")

    finish, run = threading.Event(), Command(path)
    with Broker(path, durability="normal") as broker, ExitStack() as stack:
        handle = broker.job(lambda: None, name="work").using(delay="1d").enqueue()
        broker.wait_until_served()
        stack.callback(finish.set)
        if failure == "frozen":  # after the handshake, and with a connection that stays open
            monkeypatch.setattr("embedq.ipc.client.probe._DEADLINE_S", 0.01)
            monkeypatch.setattr(blockers, "observe_job", lambda *_: finish.wait() and None)
        else:
            monkeypatch.setattr("embedq.ipc.client.engine.check_user", refuse)
        sentence = run.json("jobs", "show", handle.id)["why_waiting"]
    assert re.fullmatch(r"The job is not due .*(not responding|reached \(refused\))\.", sentence)


def test_key_that_a_worker_has_computed(broker):
    finish = threading.Event()
    limits = {"concurrency": 2, "concurrency_per_key": 1, "limit_key": str}
    broker.job(lambda tenant: finish.wait(), name="work", queue="q", **limits)
    try:
        first, second = (broker.queue("q").put({"job": "work", "args": ["a"]}) for _ in "12")
        wait_until(lambda: first.id in (broker.get_job(second.id).why_waiting() or ""))
    finally:
        finish.set()


def test_crash_suspects_and_prefetched_leases(engine):
    queue = engine.queue("q")
    engine.admin.job_register("q")
    group = engine.group(queue)
    engine.put_many(queue, [b'{"job":"work"}'] * 2)
    leases = engine.claim(group, 2)
    engine.writer.run(CrashTask(engine, group, leases, ErrorInfo("Crash", "")))
    (lease,) = engine.claim(group, 2)
    assert engine.admin.job_blockers(leases[1].seq).reasons == [
        blockers.Blocker("crash_suspect", holder=(lease.seq, "work"))
    ]

    class Progress:
        def finished(self, leases):
            return [state] * len(leases)

    lease.prefetched_by = Progress()
    for state, count in [(False, 0), (None, 1), (True, 0)]:  # noqa: B007
        assert sum(each.running for each in engine.admin.process_activity()) == count
    lease.prefetched_by = None


@pytest.mark.parametrize("owners", ["ab", "aba", "aabb"])
def test_one_commit_records_the_worker_of_each_job(engine, owners):
    queue = engine.queue("q")
    engine.admin.job_register("q")
    group, ack = engine.group(queue), AckWithResult(("work", b"1", 0, 60_000))
    for version in "12":  # the second round renames the sessions
        opened = {name: OpenSession(name + version, 0, name.encode()) for name in "ab"}
        engine.writer.run(ExclusiveOpsTask(list(opened.values())))
        engine.put_many(queue, [b'{"job":"work"}'] * len(owners))
        leases = [engine.claim(group, session=opened[name].id)[0] for name in owners]
        assert engine.settle([(lease, ack) for lease in leases]) == []
        query = "SELECT worker FROM job ORDER BY seq"
        stored = engine.store.query(lambda db, query=query: db.execute(query).fetchall())
        assert stored[-len(owners) :] == [(name + version,) for name in owners]


def test_cost_does_not_depend_on_the_waiting_jobs(idle):
    job = idle.job(lambda n: n, name="work", rate="1/h").using(ordering_key="key")
    engine, costs = idle.backend.local_engine, []
    for count in (10, 2000):
        seq = engine.ids.decode(idle.jobs.enqueue_many(map(job.call, range(count)))[-1].id)
        steps = []

        def run(query, steps=steps):
            def counted(db):
                query(db)  # A new connection also loads the schema and prepares the statement.
                db.set_progress_handler(lambda: steps.append(1), 10)
                try:
                    return query(db)
                finally:
                    db.set_progress_handler(None, 0)

            return engine.reader.read(counted)

        found = blockers.stored_blockers(DatabaseReader(run, engine.ids, engine.clock), seq)
        assert [each.kind for each in found.reasons] == ["ordering_key"]
        costs.append(len(steps))
    assert costs[1] <= 2 * costs[0]


def hold(wait):
    while wait and not (deploy.folder() / "finish").exists():
        time.sleep(0.01)


async def ahold(wait):
    await asyncio.to_thread(hold, wait)


def declare(broker, pool):
    options = {"pool": "process"} if pool == "process" else {}
    return broker.job(ahold if pool == "async" else hold, name="hold", concurrency=1, **options)


@pytest.mark.parametrize("tool", ["command", "dashboard"])
def test_prefetched_job_is_shown_as_waiting(location, monkeypatch, tool):
    make_claim_sizes_deterministic(monkeypatch)
    broker, held, finish = Broker(location, durability="normal"), [], threading.Event()

    @broker.job(name="hold", concurrency=1, prefetch=512)
    def hold_if_next_is_prefetched(following):
        if not held and stored.job_get(seqs[following]).state == "running":
            held.append(handles[following])
            finish.wait(TIMEOUT_S)

    handles = broker.jobs.enqueue_many(map(hold_if_next_is_prefetched.call, range(1, 2000)))
    stored = open_reader(str(location))
    seqs = [stored.ids.decode(each.id) for each in handles]
    with broker, ExitStack() as stack:
        stack.callback(finish.set)
        broker.wait_until_served()
        (waiting,) = wait_until(lambda: held)
        if tool == "command":
            text = Command(location).ok("jobs", "show", waiting.id)
        else:
            text = Client(embedq.web.app(broker, token=TOKEN)).page("/job", id=waiting.id)
    assert "are busy" in text


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["thread", "async", "process"])
@pytest.mark.parametrize("role", ["host", "client"])
def test_running_jobs_of_each_pool(job_folder, monkeypatch, role, pool):
    monkeypatch.setattr("embedq.app.running.process_reporter.REPORT_INTERVAL_S", 0.05)
    with ExitStack() as stack:
        if role == "client":
            stack.enter_context(Broker(job_folder / "q.db")).wait_until_served()
        broker, job = deploy.deploy(declare, pool)
        # The fast calls start prefetching, so the calls behind the slow one are leased with it.
        handles = broker.jobs.enqueue_many(job.call(n == 60) for n in range(100))
        stack.enter_context(broker).wait_until_served()
        stack.callback((job_folder / "finish").touch)
        slow, last, run = handles[60], handles[-1], Command(job_folder / "q.db")
        await_state(slow, "running")
        wait_until(lambda: last.why_waiting() == "All workers of queue 'hold' are busy.")
        (worker,) = wait_until(lambda: [each for each in broker.workers() if each.hostname])
        (running,) = worker.jobs
        assert (worker.pid, worker.hostname) == (os.getpid(), os.uname().nodename)
        assert (running.id, running.name, running.attempt) == (slow.id, "hold", 1)
        assert (running.pid == os.getpid()) == (pool != "process")
        assert run.json("workers")["workers"][0]["jobs"][0]["id"] == slow.id
        assert slow.id in run.ok("workers")
        assert "are busy" in run.ok("jobs", "show", last.id)
        assert slow.cancel(force=True)
        wait_until(lambda: f"({slow.id}) was cancelled" in last.why_waiting())
        (worker,) = [each for each in broker.workers() if each.running]
        (cancelled,) = worker.jobs
        assert (worker.running, cancelled.cancelled, running.cancelled) == (1, True, False)
        assert (cancelled.id, cancelled.pid) == (slow.id, running.pid)
        assert "hold (cancelled)" in run.ok("workers")
        (job_folder / "finish").touch()
        last.result(TIMEOUT_S)
        for each in (handles[0], handles[50], slow):
            assert run.json("jobs", "show", each.id)["worker"] == running.worker


@pytest.mark.slow
def test_worker_is_listed_with_its_job_until_it_dies(path, monkeypatch):
    monkeypatch.setattr("embedq.broker.monitoring.processes.REPORT_TTL_S", 3600)
    with Broker(path) as broker:
        broker.wait_until_served()
        with worker_process(path) as process:
            (worker,) = wait_until(lambda: [w for w in broker.workers() if w.jobs and w.hostname])
            assert (worker.pid, worker.jobs[0].name) == (process.pid, "hold")
        wait_until(lambda: broker.workers() == [])


deploy.declare_in_worker()
