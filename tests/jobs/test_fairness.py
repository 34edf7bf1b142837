"""`fair=True` on jobs and consumers. `tests/broker/test_fairness.py` has the model test."""

import threading
from contextlib import nullcontext

import pytest

import embedq
from embedq import Batch, Broker, RetryPolicy
from embedq.errors import InvalidOption
from embedq.testing import Sandbox
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


def by_tenant(name):
    return name[0]


def declare(broker, function, name="send", **options):
    return broker.job(function, name=name, queue="q", fair=True, limit_key=by_tenant, **options)


def enqueue(job, names):
    return [job.enqueue(name) for name in names.split()]


@pytest.fixture
def sandbox():
    with Sandbox() as sandbox:
        yield sandbox


@pytest.fixture
def seen():
    return []


@pytest.fixture
def record(seen):
    return lambda name: seen.append(name)  # noqa: PLW0108  # a job needs a signature


def test_fair_without_a_key_is_refused(idle, record):
    with pytest.raises(InvalidOption, match=r"(?s)fair=True needs.*limit_key="):
        idle.job(record, name="send", fair=True)
    with pytest.raises(InvalidOption, match=r"(?s)fair=True needs.*key_header="):
        idle.queue("q").consumer(fair=True)(record)


def test_fair_jobs_and_plain_jobs_share_a_queue(sandbox, seen, record):
    broker = Broker("app.db")
    first, second = declare(broker, record), declare(broker, record, "other")
    plain = [broker.job(record, name=name, queue="q") for name in ("p", "q")]
    enqueue(plain[0], "p1 p2")
    enqueue(plain[1], "q1")
    enqueue(first, "a1 a2 a3 b1")
    enqueue(second, "a4 a5")
    sandbox.run_until_idle()
    assert " ".join(seen) == "a1 b1 a4 p1 a2 a5 p2 a3 q1"


def test_calls_without_a_stored_key_take_turns(sandbox, seen, record):
    broker = Broker("app.db")
    job = declare(broker, record)
    enqueue(job, "a1 a2 a3 a4")
    broker.queue("q").put_many([{"job": "send", "args": [name]} for name in ("b1", "a5", "b2")])
    enqueue(job, "b3")
    sandbox.run_until_idle()
    assert " ".join(seen) == "a1 b1 a2 b2 a3 b3 a4 a5"


def test_calls_that_become_ready_later_take_turns(sandbox, seen):
    def send(name):
        if name == "r" and embedq.current_job().attempt == 1:
            raise OSError
        if name == "s":
            embedq.sleep("pause", 60)
        if name == "x" and not is_repaired:
            raise embedq.Reject("broken")
        seen.append(name)

    broker, is_repaired = Broker("app.db"), False
    job = declare(broker, send, retry=RetryPolicy(base=1))
    enqueue(job.using(delay=60), "a " * 9)
    enqueue(job, "r s x")
    enqueue(job.using(delay=60), "d")
    enqueue(job.using(unique_key="u", debounce=60), "u1 u2")
    sandbox.run_until_idle()
    is_repaired = True
    broker.queue("q").pause()
    sandbox.advance(60)
    broker.queue("q").dead.redrive()
    broker.queue("q").resume()
    sandbox.run_until_idle()
    assert sorted(seen[:6]) == ["a", "d", "r", "s", "u2", "x"]
    assert len(seen) == 14


def test_batch_has_one_message_of_each_key_in_turn(sandbox, seen):
    queue = Broker("app.db").queue("q", str)

    @queue.consumer(fair=True, key_header="tenant", batch=3)
    def handle(batch: Batch[str]) -> None:
        seen.append("".join(batch))

    for name in "aaaabc":
        queue.put(name, headers={"tenant": name})
    sandbox.run_until_idle()
    assert seen == ["abc", "aaa"]


@pytest.mark.slow
@pytest.mark.parametrize("role", ["client", "host"])
@pytest.mark.parametrize("is_ordered", [False, True], ids=["plain", "ordering keys"])
def test_worker_that_prefetches_keeps_the_turns(location, seen, record, role, is_ordered):
    with Broker(location, durability="normal") as host:
        worker = host if role == "host" else Broker(location)
        host.queue("q").pause()
        job = declare(worker, record)
        with nullcontext() if worker is host else worker:
            ordered = job.using(ordering_key="b") if is_ordered else job
            calls = [job.call(f"a{n}") for n in range(100)]
            calls += [ordered.call(f"b{n}") for n in range(100)]
            worker.jobs.enqueue_many([*calls, job.call("c")])
            wait_until(lambda: host.backend.admin.limits("q", "default"))
            host.queue("q").resume()
            wait_until(lambda: len(seen) == 201)
    assert sorted(seen[:3]) == ["a0", "b0", "c"]
    for key in "ab":
        assert [name for name in seen if name[0] == key] == [f"{key}{n}" for n in range(100)]
    if not is_ordered:
        assert "".join(name[0] for name in seen[3:]) == "ab" * 99


def test_why_waiting_knows_the_computed_key_of_a_packed_call(broker):
    finish = threading.Event()
    declare(broker, lambda name: finish.wait(TIMEOUT_S), concurrency=2, concurrency_per_key=1)
    try:
        first, *_, last = broker.queue("q").put_many([{"job": "send", "args": ["a"]}] * 20)
        wait_until(lambda: first.id in (broker.get_job(last.id).why_waiting() or ""))
    finally:
        finish.set()
