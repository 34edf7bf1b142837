"""A start repeats no work for each queue. The tests count calls, commits, claims and queries."""

from collections import Counter

import pytest

from embedq import Broker
from embedq.broker.claims.claim import ClaimTask
from embedq.ipc.host.calls import CallHandler
from embedq.storage import ops
from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.read import queries
from embedq.support.executors import HostThreadPool
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow

JOBS = 6


def with_jobs(location, **settings):
    broker = Broker(location, durability="normal", **settings)
    for number in range(JOBS):
        broker.job(name=f"job{number}")(lambda: None)
    return broker


def record_calls(monkeypatch, owner, name):
    """Return a list that receives the positional arguments of each later call."""
    calls = []
    function = getattr(owner, name)

    def record(*args, **kwargs):
        calls.append(args)
        return function(*args, **kwargs)

    monkeypatch.setattr(owner, name, record)
    return calls


def test_client_declares_each_existing_queue_twice(location, monkeypatch):
    with with_jobs(location):
        pass
    calls = record_calls(monkeypatch, CallHandler, "call")
    with Broker(location, durability="normal"), with_jobs(location, role="client"):
        methods = Counter(request.method for _, _, request in calls)
    assert methods["declare"] == 2 * JOBS  # when it connects, and after the start hooks
    assert sum(count for count in methods.values() if count >= JOBS) <= 7 * JOBS


def test_host_records_timeouts_without_a_thread(path, monkeypatch):
    with Broker(path, durability="normal"), Broker(path, role="client") as client:
        submitted = record_calls(monkeypatch, HostThreadPool, "submit")
        for _ in range(100):
            client.backend.declare_timeouts({})
        client.backend.admin.queues()  # the host handles calls in order
        assert 0 < len(submitted) < 50


def test_job_queue_is_marked_in_one_commit_only(location, monkeypatch):
    marks = record_calls(monkeypatch, ops.MarkJobQueue, "execute")
    with with_jobs(location):
        assert len(marks) >= JOBS
    marks.clear()
    with with_jobs(location) as broker:
        assert len(broker.backend.admin.job_queues()) == JOBS
    assert marks == []


@pytest.mark.parametrize("history", [0, 3], ids=["unused", "drained"])
def test_first_claim_of_an_empty_queue_reads_nothing(location, monkeypatch, history):
    with Broker(location, durability="normal") as broker:
        queue = broker.queue("empty")
        assert queue.get_many(1, timeout=0) == []
        for _ in range(history):
            queue.put(b"body")
            queue.get(timeout=TIMEOUT_S).ack()
    claims = record_calls(monkeypatch, ClaimTask, "prepare")
    loads = [record_calls(monkeypatch, queries, name) for name in ("load", "load_due")]
    with Broker(location, durability="normal") as broker:
        queue = broker.queue("empty")
        assert queue.get_many(1, timeout=0) == []
        assert len(claims) == 2  # before and after the only refill
        assert loads == [[], []]
        queue.put(b"delayed", delay=0.01)
        assert queue.get(timeout=TIMEOUT_S).body == b"delayed"


def test_refill_passes_empty_priorities_and_stops_at_the_first_message(location, monkeypatch):
    with Broker(location, durability="normal") as broker:
        for priority in (0, 2, 5):
            broker.queue("mixed").put(priority, priority=priority)
    claims = record_calls(monkeypatch, ClaimTask, "prepare")
    loads = record_calls(monkeypatch, queries, "load")
    with Broker(location, durability="normal") as broker:
        queue = broker.queue("mixed")
        assert queue.get(timeout=0).body == 5
        assert len(claims) == 2
        assert len(loads) == 5  # the priorities 9 to 5; lower ones take no memory yet
        assert [queue.get(timeout=0).body for _ in range(2)] == [2, 0]


def test_host_reads_the_gaps_of_all_queues_in_one_statement(postgres_url, monkeypatch):
    with with_jobs(postgres_url):
        pass
    statements = record_calls(monkeypatch, PostgresConnection, "execute")
    with Broker(postgres_url):
        assert sum("to_blob(gaps)" in text for _, text, *_ in statements) == 1
