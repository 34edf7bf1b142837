"""A server that goes down can end the session of a read before that of the host's lock."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from embedq import Broker
from embedq.errors import StoreBusy
from embedq.ipc.host import requests
from embedq.storage.postgres import connection_errors, driver
from embedq.storage.postgres.store import PostgresStore
from tests.app.postgres_cluster import end_host_session, execute
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.system]

CALLS = {
    "get": lambda queue: queue.get(TIMEOUT_S).body,
    "peek": lambda queue: queue.peek(1)[0].body,
}


@pytest.fixture
def lost_readers(postgres_url, monkeypatch):
    """While the returned event is set, the server ends the session of each read of the host."""
    is_failing, read = threading.Event(), PostgresStore.read

    def read_after_termination(store, query):
        def terminate_first(db):
            if is_failing.is_set():
                (pid,) = db.execute("SELECT pg_backend_pid()").fetchone()
                execute(postgres_url, f"SELECT pg_terminate_backend({pid},60000)")
            return query(db)

        return read(store, terminate_first)

    monkeypatch.setattr(PostgresStore, "read", read_after_termination)
    return is_failing


@pytest.mark.parametrize("call", CALLS)
def test_call_goes_to_the_next_host_if_its_read_fails_first(
    postgres_url, lost_readers, monkeypatch, call
):
    errors, error_to_wire = [], requests.error_to_wire
    monkeypatch.setattr(requests, "_OUTAGE_DELAY_S", TIMEOUT_S)
    monkeypatch.setattr(
        requests, "error_to_wire", lambda n, error: errors.append(error) or error_to_wire(n, error)
    )
    with Broker(postgres_url) as earlier:  # so that the message is not in the host's memory
        earlier.queue("q").put(b"1")
    with Broker(postgres_url) as broker, ThreadPoolExecutor() as pool:
        queue = broker.queue("q")
        queue.put(b"2")
        lost_readers.set()
        result = pool.submit(CALLS[call], queue)
        wait_until(lambda: errors)
        assert "lost the connection" in str(errors[0])
        lost_readers.clear()
        end_host_session(postgres_url)
        assert result.result(TIMEOUT_S) == b"1"


def test_call_gets_the_error_if_the_host_keeps_its_lock(postgres_url, lost_readers, monkeypatch):
    monkeypatch.setattr(requests, "_OUTAGE_DELAY_S", 0.01)
    with Broker(postgres_url) as broker:
        queue = broker.queue("q")
        queue.put(b"1")
        lost_readers.set()
        with pytest.raises(StoreBusy, match="lost the connection"):
            queue.peek(1)
        lost_readers.clear()
        assert queue.peek(1)[0].body == b"1"


def test_only_a_lost_or_unreachable_server_is_an_outage():
    url = "postgresql://localhost/app"
    expected = {
        "Connection refused": True,
        "FATAL:  the database system is shutting down": True,
        "FATAL:  sorry, too many clients already": False,
        "FATAL:  password authentication failed": False,
    }
    errors = {text: connection_errors.cause_of(text).error(url, text) for text in expected}
    assert {text: connection_errors.is_outage(errors[text]) for text in errors} == expected
    assert connection_errors.is_outage(driver.lost_connection(url, "the server has closed it"))
    assert not connection_errors.is_outage(driver.translate(url, "55P03", "lock timeout"))
