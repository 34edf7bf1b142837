"""The work that a dashboard page causes."""

import sqlite3

import pytest

import embedq.web
from embedq import Broker
from embedq.access import observer, view
from embedq.access.records import STATES, JobFilter
from embedq.storage.read import job_scan, readonly
from tests.access.backlog import QUEUE, busy_host
from tests.processes import TIMEOUT_S
from tests.web.harness import TOKEN, Client


@pytest.fixture
def connections(monkeypatch):
    """Record the connections of read-only stores."""
    opened = []

    def record(connect):
        return lambda path: opened.append(connect(path)) or opened[-1]

    for name in ("open_immutable", "open_reader"):
        monkeypatch.setattr(readonly, name, record(getattr(readonly, name)))
    return opened


def put(path):
    with Broker(path, durability="normal") as broker:
        broker.queue(QUEUE).put("x")


@pytest.mark.parametrize("url", ["/", f"/queue?name={QUEUE}", "/jobs", "/metrics"])
def test_page_uses_one_connection_and_closes_it(path, connections, url):
    put(path)
    Client(embedq.web.app(Broker(path), token=TOKEN)).page(url)
    (connection,) = connections
    with pytest.raises(sqlite3.ProgrammingError):
        connection.execute("SELECT 1")


def test_metrics_page_lists_the_processes_once(broker, monkeypatch):
    registry, calls = broker.backend.process_registry, []
    monkeypatch.setattr(type(registry), "processes", lambda _: calls.append(1) or [])
    Client(embedq.web.app(broker, token=TOKEN)).page("/metrics")
    assert len(calls) == 1


def test_reused_connection_sees_every_write(path):
    put(path)
    with view.reusing_connections():
        store = view.detached_view(str(path)).without_host()
        queue = store.queue(QUEUE).id
        lengths = [len(store.range(queue, 0, 9))]
        put(path)
        lengths.append(len(store.range(queue, 0, 9)))
        with Broker(path, durability="normal") as broker:
            for _ in range(2):
                broker.queue(QUEUE).put("x")
                lengths.append(len(store.range(queue, 0, 9)))
        put(path)
        lengths.append(len(store.range(queue, 0, 9)))
    assert lengths == [1, 2, 3, 4, 5]


def test_reused_connection_has_no_temporary_objects(path):
    def create_view(db):
        db.execute("PRAGMA query_only=0")
        db.execute("CREATE TEMP VIEW msg AS SELECT 1 WHERE FALSE")

    put(path)
    with view.reusing_connections():
        store = view.detached_view(str(path))
        store.read(create_view)
        assert len(store.peek(QUEUE, 9, 0)) == 1


@pytest.mark.parametrize("state", STATES)
def test_store_and_host_scan_separate_ranges(path, monkeypatch, state):
    def record(db, ids, now, selection, before, *args, **options):
        found = scan(db, ids, now, selection, before, *args, **options)
        ranges.append((before, found.before))
        return found

    monkeypatch.setattr(observer, "TIMEOUT_S", TIMEOUT_S)
    ranges, scan = [], job_scan.scan
    monkeypatch.setattr(job_scan, "scan", record)
    with busy_host(path), view.open_view(str(path)) as store:
        found = store.job_scan(JobFilter(state=state), None, 0)
    starts, ends = zip(*ranges, strict=True)
    assert [*starts, found.before] == [None, *ends]
    assert len(set(starts)) == len(starts)
