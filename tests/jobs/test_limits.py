"""The limits of a job apply to every call, whoever enqueued it and whatever shares its queue."""

import sqlite3
import threading
from contextlib import closing

import pytest

from embedq import Broker, RetryPolicy, current_job
from embedq.broker.limits import limiter
from embedq.testing import Crash, Sandbox
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.workers.claim_sizes import make_claim_sizes_deterministic


def send(tenant: str, number: int = 0) -> str:
    return f"{tenant}{number}"


def tidy():
    pass


def by_tenant(tenant, _number):
    return tenant


def declare(broker, *, shared=True, function=send, **limits):
    if shared:
        broker.job(tidy, name="tidy", queue="q")
    return broker.job(function, name="send", queue="q", **limits)


def put_call(broker, *args, **kwargs):
    """Enqueue like a producer that does not have the job's declaration."""
    return broker.queue("q").put({"job": "send", "args": list(args), "kwargs": kwargs})


def results(broker):
    jobs = reversed(broker.jobs.list(state="succeeded", name="send", limit=1000))
    return [broker.jobs.status(job.id).result for job in jobs]


@pytest.fixture
def sandbox():
    with Sandbox() as sandbox:
        yield sandbox


def test_rate_applies_to_calls_of_an_older_producer(sandbox):
    old, new = Broker("app.db"), Broker("app.db")
    job = declare(old)
    for number in range(5):
        job.enqueue("a", number)
    other = old.queue("q").put({"job": "tidy"})
    declare(new, rate="2/m")
    sandbox.run_until_idle()
    assert (results(new), new.jobs.status(other.id).state) == (["a0", "a1"], "succeeded")
    assert len(sandbox.advance("1m")) == 2


@pytest.mark.parametrize("shared", [False, True])
def test_missing_keys_are_computed_and_keep_their_order(sandbox, shared):
    broker = Broker("app.db")
    job = declare(broker, shared=shared, rate_per_key="1/m", limit_key=by_tenant)
    put_call(broker, "a", 1)
    job.enqueue("a", 2)
    put_call(broker, number=3, tenant="a")
    put_call(broker, "b")
    assert [each.number for each in sandbox.run_until_idle()] == [1, 1]
    assert results(broker) == ["a1", "b0"]
    sandbox.advance("1m")
    assert results(broker) == ["a1", "a2", "b0"]


def test_key_of_a_retry_and_of_a_crashed_call_is_computed_again(sandbox):
    def fails_twice(tenant, _number=0):
        if tenant == "a" and current_job().attempt < 3:
            raise Crash if current_job().attempt == 1 else OSError
        return tenant

    broker = Broker("app.db")
    options = {"rate_per_key": "1/m", "limit_key": by_tenant, "retry": RetryPolicy(base=1)}
    declare(broker, function=fails_twice, **options)
    put_call(broker, "a")
    put_call(broker, "b")
    outcomes = [[each.outcome for each in sandbox.advance(t)] for t in (0, 59, 1, 59, 1)]
    assert outcomes == [["crashed", "acked"], [], ["retry"], [], ["acked"]]


def test_calls_without_a_computable_key_share_one(sandbox, caplog):
    broker = Broker("app.db")
    declare(broker, rate_per_key="1/m", limit_key=lambda _, number: 1 // number)
    for call in (["a", 0], ["b", 0], [1, 2, 3], ["c", 1]):
        put_call(broker, *call)
    outcomes = [[each.outcome for each in sandbox.advance(t)] for t in (0, 60, 60)]
    assert outcomes == [["acked", "acked"], ["acked"], ["dead"]]
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("role", ["host", "client"])
def test_worker_computes_the_keys_of_a_backlog(idle, path, clock, role):
    for number in range(2):
        idle.queue("q").put_many([{"job": "send", "args": [str(n), number]} for n in range(200)])
    worker = idle if role == "host" else Broker(path, clock=clock)
    declare(worker, rate_per_key="1/h", limit_key=by_tenant)
    with worker:
        wait_until(lambda: idle.queue("q").stats().length <= 200)
    assert results(idle) == [f"{n}0" for n in range(200)]


def test_running_call_counts_when_a_limit_is_added(idle, path, clock):
    running, release = threading.Event(), threading.Event()

    def blocks(_tenant, number):
        if number == 0:
            running.set()
            release.wait(TIMEOUT_S)
        return release.is_set()

    old = declare(idle, function=blocks)
    idle.start()
    old.enqueue("a", 0)
    assert running.wait(TIMEOUT_S)
    new = Broker(path, clock=clock)
    job = declare(new, function=blocks, concurrency_per_key=1, limit_key=by_tenant)
    with new:
        same, other = job.enqueue("a", 1), job.enqueue("b", 1)
        assert other.result(TIMEOUT_S) is False
        release.set()
        assert same.result(TIMEOUT_S) is True


def test_calls_do_not_wait_forever_for_a_worker_that_has_gone(idle, monkeypatch, caplog):
    monkeypatch.setattr(limiter, "KEY_TIMEOUT_S", 0.0)
    job = declare(idle, rate_per_key="1/h", limit_key=by_tenant)
    first, _ = put_call(idle, "a"), put_call(idle, "b")
    idle.backend.admin.job_register("q")
    idle.backend.admin.set_limits("q", "default", list(job.limits))
    found = []
    wait_until(lambda: found.extend(idle.queue("q").get_many(2, timeout=0)) or found)
    assert [each.id for each in found] == [first.id]
    assert "limit_key" in caplog.text


@pytest.mark.parametrize("limits", [{"concurrency_per_key": 1}, {"rate": "1000/h"}])
def test_single_thread_prefetches_in_order_beside_a_limited_job(idle, monkeypatch, limits):
    make_claim_sizes_deterministic(monkeypatch)
    group = idle.backend.group(idle.backend.declare("q", {}), "default")
    seen = {}

    def record(number):
        seen[number] = sorted(group.leases)

    idle.job(record, name="free", queue="q")
    idle.job(record, name="limited", queue="q", **limits)
    limited = {n for n in range(600) if n % 50 in (40, 41, 45)}
    calls = [{"job": "limited" if n in limited else "free", "args": [n]} for n in range(600)]
    seqs = [receipt.seq for receipt in idle.queue("q").put_many(calls)]
    idle.run(burst=True)
    assert list(seen) == list(range(600))
    assert max(map(len, seen.values())) > 1
    if "rate" in limits:  # counted just before it starts
        assert all(seen[n][0] == seqs[n] for n in limited)


@pytest.mark.parametrize("limit", ["rate", "rate_per_key"])
def test_prefetched_call_that_does_not_start_uses_none_of_its_rate(idle, path, limit):
    # A last attempt is released from a prefetch, and then claimed on its own.
    job = declare(idle, retry=RetryPolicy(1), **{limit: "3/h"})
    for number in range(4):
        idle.queue("q").put_many([{"job": "tidy"}] * 100)
        job.enqueue("a", number)
    with idle:
        wait_until(lambda: idle.queue("q").stats().length == 1)
    assert results(idle) == ["a0", "a1", "a2"]
    with closing(sqlite3.connect(path)) as db:
        assert db.execute("SELECT sum(deliveries) FROM rate_usage").fetchone() == (3,)
