"""`fair=True` on jobs and consumers. `tests/broker/limits/test_fairness.py` has the model test."""

import threading
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

import embedq
from embedq import Batch, Broker, RetryPolicy
from embedq.broker.limits import scope
from embedq.errors import InvalidOption
from embedq.storage.read import limits as limit_queries
from embedq.testing import Crash, Sandbox
from embedq.workers.consumer import registry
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
    broker.queue("q").dead.redrive(all=True)
    broker.queue("q").resume()
    sandbox.run_until_idle()
    assert sorted(seen[:6]) == ["a", "d", "r", "s", "u2", "x"]
    assert len(seen) == 14


def test_routine_events_do_not_read_the_backlog_again(sandbox, seen, monkeypatch):
    def send(name):
        seen.append(name)
        if name in {"retry", "crash"} and embedq.current_job().attempt == 1:
            raise OSError if name == "retry" else Crash
        if name == "dead":
            raise embedq.Reject("broken")
        if name == "sleep":
            embedq.sleep("pause", 1)

    def run(name, times=1):
        assert sandbox.run_until(lambda: seen.count(name) >= times, timeout=60)

    broker = Broker("app.db")
    job, queue = declare(broker, send, rate="1/s", retry=RetryPolicy(base=1)), broker.queue("q")
    *_, cancelled = enqueue(job, "a " * 100)
    run("a")
    read, headers_of = [], limit_queries.headers_of
    monkeypatch.setattr(
        limit_queries,
        "headers_of",
        lambda db, seqs, jobs: read.extend(seqs) or headers_of(db, seqs, jobs),
    )
    cancelled.cancel()
    job.using(ttl=1).enqueue("a")
    for name in ("retry", "crash", "sleep"):
        job.enqueue(name)
        run(name, 2)
    job.enqueue("dead")
    run("dead")
    queue.dead.redrive(all=True)
    run("dead", 2)
    for name in ("a1", "u"):
        job.using(unique_key="u", debounce=0).enqueue(name)
        run("a", seen.count("a") + 1)
    queue.pause()
    queue.resume()
    declare(Broker("app.db"), send, rate="1/s", retry=RetryPolicy(base=1))
    run("a", seen.count("a") + 2)
    assert "u" in seen
    assert min(read) > 100


@pytest.mark.parametrize("is_reached", [False, True], ids=["behind a backlog", "reached"])
def test_replacing_ready_calls_searches_the_backlogs_once(
    sandbox, seen, record, monkeypatch, is_reached
):
    def put(names):
        for key, name in enumerate(names.split()):
            job.using(unique_key=str(key), debounce=1 if name[0] == "a" else 10).enqueue(name)

    job = declare(Broker("app.db"), record, rate="1/s" if is_reached else "1/20s")
    job.using(delay=1).enqueue("a")
    put("a1 a2 a3 a4")
    sandbox.advance(1)
    monkeypatch.setattr(scope, "_discard", search := Mock(wraps=scope._discard))
    put("b1 b2 c3")
    assert not search.called
    sandbox.advance(9)
    assert seen == (["a", "a4"] if is_reached else ["a"])
    sandbox.advance(100)
    assert seen == ["a", "a4", "b1", "c3", "b2"]
    assert search.call_count <= 3  # the unknown keys of two scopes, and one backlog


def test_dropped_calls_leave_the_turns(sandbox, seen, record):
    broker = Broker("app.db")
    broker.queue("q", max_length=5, when_full="drop_oldest")
    job = declare(broker, record, rate="1/s")
    enqueue(job, "a1 a2 a3 a4 a5")
    sandbox.run_until_idle()
    enqueue(job, "b1 b2 c1")
    sandbox.advance(60)
    assert sorted(seen[:4]) == ["a1", "a4", "b1", "c1"]
    assert sorted(seen[4:]) == ["a5", "b2"]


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


@pytest.mark.slow
@pytest.mark.parametrize("role", ["client", "host"])
def test_tenants_run_while_a_worker_computes_the_keys_of_an_import(location, seen, record, role):
    def tenant_of(name):
        if name == "a0":
            resume.wait(TIMEOUT_S)
        return name[0]

    resume, imported = threading.Event(), [f"a{n}" for n in range(300)]
    with Broker(location, durability="normal") as host:
        host.queue("q").put_many([{"job": "send", "args": [name]} for name in imported])
        worker = host if role == "host" else Broker(location)
        job = worker.job(record, name="send", queue="q", fair=True, limit_key=tenant_of)
        with nullcontext() if worker is host else worker:
            try:
                job.enqueue("b").result(TIMEOUT_S / 2)
                assert seen == ["b"]
            finally:
                resume.set()
            wait_until(lambda: len(seen) == 301)
    assert seen == ["b", *imported]


@pytest.mark.slow
def test_backlog_of_a_known_key_does_not_starve_a_call_by_name(broker, seen):
    def send(name):
        seen.append(name)
        if "b" not in seen:
            job.enqueue("a")

    job = declare(broker, send)
    enqueue(job, "a a a")
    wait_until(lambda: seen)
    broker.queue("q").put({"job": "send", "args": ["b"]})
    wait_until(lambda: "b" in seen)


@pytest.mark.slow
def test_worker_warns_once_of_a_removed_setting(idle, path, record, caplog, monkeypatch):
    def wait_for_checks():
        done = checks.call_count
        wait_until(lambda: checks.call_count > done + 2)

    monkeypatch.setattr(registry, "_FAIRNESS_CHECK_S", 0.01)
    checks = Mock(wraps=registry._fairness_problem)
    monkeypatch.setattr(registry, "_fairness_problem", checks)
    declare(idle, record)
    idle.start()
    wait_for_checks()
    assert "take turns" not in caplog.text
    older = Broker(path)
    older.job(record, name="send", queue="q")
    with older:
        wait_for_checks()
    assert caplog.text.count("take turns, because a worker without fair=True has started") == 1


def test_why_waiting_knows_the_computed_key_of_a_packed_call(broker):
    finish = threading.Event()
    declare(broker, lambda name: finish.wait(TIMEOUT_S), concurrency=2, concurrency_per_key=1)
    try:
        first, *_, last = broker.queue("q").put_many([{"job": "send", "args": ["a"]}] * 20)
        wait_until(lambda: first.id in (broker.get_job(last.id).why_waiting() or ""))
    finally:
        finish.set()
