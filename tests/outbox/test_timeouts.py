"""Timeouts and shutdown while the application's database does not respond."""

import asyncio
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from embedq import JobNotFound
from embedq.outbox import lookups
from embedq.workers.services import ServiceThread
from tests.outbox.marks import only_sqlite
from tests.outbox.relays import relay
from tests.outbox.transactions import enqueue
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, run

WAITS = {
    "result": lambda _, handle: handle.result(0.01),
    "aresult": lambda _, handle: asyncio.run(handle.aresult(0.01)),
    "join": lambda broker, _: broker.join(0.01),
    "ajoin": lambda broker, _: asyncio.run(broker.ajoin(0.01)),
    "queue.join": lambda broker, _: broker.queue("job").join(0),
    "queue.ajoin": lambda broker, _: asyncio.run(broker.queue("job").ajoin(0)),
    # asyncio.run would not return if a thread of its executor were still blocked.
    "cancelled aresult": lambda _, handle: asyncio.run(asyncio.wait_for(handle.aresult(), 0.05)),
    "cancelled ajoin": lambda broker, _: asyncio.run(asyncio.wait_for(broker.ajoin(), 0.05)),
}


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(lookups, "MIN_WAIT_S", 0.03)


@contextmanager
def unresponsive(broker, database, name="default"):
    """Make new connections of an outbox block. Yield the threads that have tried to connect."""
    resumed, blocked = threading.Event(), []

    def connect():
        blocked.append(threading.current_thread())
        resumed.wait(2 * TIMEOUT_S)
        return database.connect()

    broker.outbox(connect, name=name)
    try:
        yield blocked
    finally:
        resumed.set()
        wait_until(lambda: not lookups._running)


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("wait", WAITS)
def test_wait_ends_while_the_table_is_locked(brokers, database, wait):
    if database.is_sqlite:
        database.execute("PRAGMA journal_mode=DELETE")
    broker = brokers()
    handle = enqueue(database, broker.job(lambda: 1, name="job"))
    with database.locked(), pytest.raises(TimeoutError):
        WAITS[wait](broker, handle)
    wait_until(lambda: not lookups._running)


@only_sqlite
@pytest.mark.usefixtures("impatient")
def test_abandoned_lookups_use_a_bounded_number_of_connections(brokers, database):
    broker = brokers()
    handle = enqueue(database, broker.job(lambda: 1, name="job"))
    with unresponsive(broker, database) as blocked, ThreadPoolExecutor(12) as executor:
        waits = [executor.submit(handle.result, 0) for _ in range(12)]
        assert {type(each.exception(TIMEOUT_S)) for each in waits} == {TimeoutError}
        assert 1 <= len(blocked) <= lookups.MAX_RUNNING
    with broker:
        assert handle.result(TIMEOUT_S) == 1


@only_sqlite
@pytest.mark.parametrize("is_async", [False, True])
def test_result_arrives_although_the_lookup_is_blocked(brokers, database, is_async):
    broker, worker = brokers(), brokers()
    worker.job(lambda: 1, name="job")
    handle = enqueue(database, broker.job(lambda: 1, name="job"))
    with ThreadPoolExecutor(1) as executor, unresponsive(broker, database) as blocked:
        result = executor.submit(
            lambda: asyncio.run(handle.aresult()) if is_async else handle.result()
        )
        wait_until(lambda: blocked)
        with worker:
            assert result.result(TIMEOUT_S) == 1


@only_sqlite
@pytest.mark.usefixtures("impatient")
def test_timeout_holds_inside_a_job(brokers, database):
    broker = brokers()
    handle = enqueue(database, broker.job(lambda: 1, name="job"))

    @broker.job(name="waiting")
    def waiting():
        with pytest.raises(TimeoutError, match="did not respond"):
            handle.result(0.01)
        return True

    with unresponsive(broker, database):
        broker.start()
        assert waiting.enqueue().result(TIMEOUT_S)


@only_sqlite
def test_zero_timeout_still_asks_the_database(brokers, database):
    broker = brokers()
    handle = enqueue(database, broker.job(lambda: 1, name="job"))
    database.execute("DELETE FROM embedq_outbox")
    with pytest.raises(JobNotFound):
        handle.result(0)
    relay(broker)
    broker.join(0)


@only_sqlite
def test_blocked_relays_share_one_stop_timeout(brokers, database, monkeypatch):
    monkeypatch.setattr("embedq.outbox.relay._STOP_TIMEOUT_S", 0.05)
    broker, stop, timeouts = brokers(), ServiceThread.stop, []

    def record(thread, timeout=None):
        if thread._thread.name == "embedq-outbox":
            timeouts.append(timeout)
        stop(thread, timeout)

    monkeypatch.setattr(ServiceThread, "stop", record)
    with unresponsive(broker, database) as first, unresponsive(broker, database, "b") as second:
        with broker:
            wait_until(lambda: first and second)
        assert sum(timeouts) < 0.06
    wait_until(lambda: not (first[0].is_alive() or second[0].is_alive()))


@pytest.mark.slow
def test_process_exits_while_the_server_is_silent(tmp_path):
    code = """
import asyncio, sys, psycopg, pytest, embedq
from sqlalchemy.ext.asyncio import create_async_engine
from embedq.outbox import lookups, relay
lookups.MIN_WAIT_S = relay._STOP_TIMEOUT_S = 0.3
address = f"://test@127.0.0.1:{sys.argv[1]}/test"
for database in (
    lambda: psycopg.connect("postgresql" + address),
    create_async_engine("postgresql+asyncpg" + address),
):
    with embedq.Broker(":memory:") as broker:
        broker.outbox(database)
        with pytest.raises(TimeoutError, match="did not respond"):
            asyncio.run(broker.ajoin(0))
"""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        command = [sys.executable, "-c", code, str(silent.getsockname()[1])]
        done = run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
