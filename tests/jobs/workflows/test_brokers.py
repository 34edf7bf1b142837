"""Workflows on running brokers: pools, clients, restarts, `join` and damaged files."""

import socket
import sqlite3
from contextlib import closing

import pytest

import embedq
from embedq import Broker, JobFailed, RetryPolicy, gather, sleep, wait_for
from embedq.storage.inspect import check
from embedq.storage.read import job_scan, jobs as job_queries
from embedq.storage.salvage import salvage
from tests import processes
from tests.jobs.deploy import declare_in_worker, deploy
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

ONCE = RetryPolicy(max_attempts=1)
jobs = {}


def leaf(n: int) -> int:
    return n * n


def branch(start: int) -> int:
    return sum(gather("leaves", map(jobs["leaf"].call, range(start, start + 40))))


def root() -> int:
    sleep("pause", 0.01)
    return sum(gather("branches", map(jobs["branch"].call, (0, 40)))) + wait_for("extra", int)


async def aroot() -> int:
    await embedq.asleep("pause", 0.01)
    sums = await embedq.agather("branches", map(jobs["branch"].call, (0, 40)))
    return sum(sums) + await embedq.await_for("extra", int)


def declare(broker, pool=None, function=root):
    for name, each in {"leaf": leaf, "branch": branch, "root": function}.items():
        jobs[name] = broker.job(each, name=name, queue="q", pool=pool, concurrency=1, retry=ONCE)
    return jobs["root"]


def check_workflow(broker, handle):
    wait_until(lambda: (wait := handle.status().waiting_for) and wait.kind == "signal")
    assert handle.status().state == "suspended"
    assert [each.id for each in broker.jobs.list(state="suspended")] == [handle.id]
    broker.join(TIMEOUT_S)
    assert handle.signal("extra", 1)
    assert handle.result(TIMEOUT_S) == sum(n * n for n in range(80)) + 1
    assert [each.attempts for each in broker.jobs.list(limit=100)] == [1] * 83


@pytest.mark.slow
@pytest.mark.parametrize("function", [root, aroot])
@pytest.mark.parametrize("pool", [None, "process"])
def test_nested_workflow_on_a_single_worker(job_folder, caplog, pool, function):
    broker, job = deploy(declare, pool, function)
    with broker:
        check_workflow(broker, job.enqueue())
    assert [each.message for each in caplog.records if each.levelname != "INFO"] == []


@pytest.mark.slow
@pytest.mark.parametrize("function", [root, aroot])
def test_worker_in_a_client(path, function):
    with Broker(path, durability="normal") as host:
        host.wait_until_served()
        client = Broker(path)
        job = declare(client, None, function)
        with client:
            assert client.backend.local_engine is None
            check_workflow(client, job.enqueue())
            # The response to the last ack arrives with the next claim.
            wait_until(lambda: len(client.backend.held_leases) <= 1)


@pytest.mark.slow
def test_tcp_worker_continues_after_the_host_is_killed(remote, monkeypatch):
    monkeypatch.setattr("embedq.node.roles.CONNECT_TIMEOUT_S", TIMEOUT_S)
    host, broker = remote.host(), remote.broker()
    job = declare(broker)
    with broker:
        handle = job.enqueue()
        wait_until(lambda: (wait := handle.status().waiting_for) and wait.kind == "signal")
        processes.kill(host)
        remote.host()
        check_workflow(broker, handle)


def open_broker(path, clock):
    broker = Broker(path, clock=clock, durability="normal")
    job = broker.job(lambda: wait_for("ok", timeout="1h"), name="job", timeout="10m", retry=ONCE)
    return broker, job


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "k"])
def test_suspension_and_its_deadline_survive_restarts(path, clock, key):
    broker, job = open_broker(path, clock)
    first, second = [job.using(ordering_key=key).enqueue().id for _ in range(2)]
    later = job.enqueue()
    later.signal("ok")
    for minutes in (0, 20, 20):  # each clean stop saves the group's floor
        clock.advance(60 * minutes)
        broker.run(burst=True)
        broker, job = open_broker(path, clock)
        states = [broker.jobs.status(each).state for each in (first, second)]
        assert states == ["suspended", "queued" if key else "suspended"]
    assert broker.get_job(second).signal("ok", 2)
    broker.stop()
    clock.advance(20 * 60 + 1)
    broker.run(burst=True)
    assert broker.jobs.status(first).error.type == "TimeoutError"
    assert broker.get_job(second).result(0) == 2
    broker.stop()


def test_suspended_jobs_are_not_in_memory(path, clock):
    broker, job = open_broker(path, clock)
    broker.jobs.enqueue_many(job.call() for _ in range(30))
    for _ in range(2):
        with broker:
            broker.join(TIMEOUT_S)
            (group,) = broker.backend.groups()
            assert (group.index.entries, group.leases, group.index.next_due()) == ({}, {}, None)
            assert broker.queue("job").stats().group("default").suspended == 30


@pytest.mark.parametrize("restart", [False, True])
def test_suspension_is_not_reported_as_time_in_the_queue(path, clock, restart):
    broker, job = open_broker(path, clock)
    handle = job.enqueue()
    broker.run(burst=True)
    broker, _ = open_broker(path, clock)
    clock.advance(1800)
    broker.backend.admin.wait_idle(None, 0, True)  # loads the ready index
    broker.get_job(handle.id).signal("ok")
    if restart:
        broker.stop()
        broker, _ = open_broker(path, clock)
    clock.advance(5)
    backend = broker.backend
    (lease,) = backend.claim(*backend.groups())
    assert backend.now_ms() - lease.message.due == pytest.approx(5000, abs=1)
    broker.stop()


def test_join_waits_for_children_and_then_their_parent(path):
    broker = Broker(path, durability="normal")
    child = broker.job(leaf)
    parent = broker.job(lambda: gather("all", map(child.call, range(50))), name="parent")
    with broker:
        handle = parent.enqueue()
        broker.join(TIMEOUT_S)
        assert len(handle.result(0)) == 50


def suspended_parent(path, names=("all",)):
    """Leave a parent with two successful children and a delayed one."""
    broker = Broker(path, durability="normal")
    child = broker.job(leaf, name="child")
    calls = [child.call(2), child.call(3), child.using(delay="1d").call(4)]
    handle = broker.job(lambda: gather(names[-1], calls), name="parent").enqueue()
    broker.run(burst=True)
    return broker, handle


def finish_delayed(broker):
    broker.join(TIMEOUT_S)
    (delayed,) = broker.jobs.list(state="delayed")
    broker.get_job(delayed.id).run_now()


def test_next_host_cancels_the_remaining_children(path, monkeypatch):
    broker, handle = suspended_parent(path)
    with monkeypatch.context() as patch:  # as if the host died after the first commit
        patch.setattr("embedq.broker.jobs.resumption.run_due_batch", lambda _: False)
        patch.setattr("embedq.broker.maintenance.maintenance.run_due_batch", lambda _: False)
        with broker:
            assert handle.cancel()
            assert len(broker.jobs.list(state="delayed")) == 1
    with broker:
        wait_until(lambda: len(broker.jobs.list(state="cancelled")) == 2)


@pytest.mark.slow
def test_damaged_result_is_detected(path):
    names = ["all"]
    broker, handle = suspended_parent(path, names)
    assert check(path).findings == []
    with closing(sqlite3.connect(path)) as db, db:
        db.execute("UPDATE job_child SET result=x'37' WHERE position=0")
    assert len(check(path).findings) == 1
    with broker:
        finish_delayed(broker)
        with pytest.raises(JobFailed, match="damaged"):
            handle.result(TIMEOUT_S)
        names.append("renamed")  # as the hint says
        broker.jobs.redrive([handle.id])
        finish_delayed(broker)
        assert handle.result(TIMEOUT_S) == [leaf(2), leaf(3), leaf(4)]


def test_salvage_repeats_only_the_children_whose_rows_are_lost(path):
    broker, handle = suspended_parent(path)
    with closing(sqlite3.connect(path)) as db, db:
        db.execute("UPDATE job_child SET result=x'37' WHERE position=0")
    target = path.with_name("salvaged.db")
    salvage(path, target)
    path.unlink()
    target.rename(path)
    with broker:
        finish_delayed(broker)
        assert handle.result(TIMEOUT_S) == [4, 9, 16]
        assert sorted(each.args[0] for each in broker.jobs.list(name="child")) == [2, 2, 3, 4]


declare_in_worker()


@pytest.mark.parametrize(("confirms", "reason"), [(True, "removed"), (False, "max_attempts")])
def test_network_client_that_ends_a_child_resumes_the_parent(path, confirms, reason):
    broker = Broker(path, durability="normal")
    child = broker.job(leaf, name="child", retry=ONCE)

    @broker.job(name="parent")
    def parent():
        (error,) = gather("all", [child.call(2)], return_exceptions=True)
        return error.details["reason"]

    broker.consumers.keep(["parent"])
    with broker:
        listener = broker.listen("sspq://127.0.0.1:0?queue=child")
        handle = parent.enqueue()
        with socket.create_connection(listener.address, TIMEOUT_S) as client:
            client.sendall(bytes.fromhex("5599 ec 00 00000000"))  # RECEIVE
            with client.makefile("rb") as stream:
                assert b'"child"' in stream.read(int.from_bytes(stream.read(8)[4:]))
            if confirms:
                client.sendall(bytes.fromhex("5599 c0 00 00000000"))  # CONFIRM
        assert handle.result(TIMEOUT_S) == reason


@pytest.mark.parametrize("state", ["running", "retrying"])
@pytest.mark.parametrize("search", [False, True])
def test_listing_other_states_does_not_read_the_suspended_calls(app, box, state, search):
    app.jobs.enqueue_many([app.job(lambda: wait_for("ok"), name="job").call()] * 250)
    box.run_until_idle()
    backend = app.backend

    def instructions(db, state):
        steps = []
        db.set_progress_handler(lambda: steps.append(1), 100)
        if search:
            selection = job_scan.JobFilter(state, "other")
            job_scan.scan(db, backend.ids, backend.now_ms(), selection, None, 0)
        else:
            job_queries.list_jobs(db, backend.now_ms(), state=state, name="other")
        db.set_progress_handler(None, 0)
        return len(steps)

    read = backend.reader.read
    assert read(instructions, state) < read(instructions, "suspended") / 2
