"""Roles, changes of host, fork and the TCP endpoint of a PostgreSQL store."""

import os
import socket
import threading
from contextlib import ExitStack, closing

import pytest

from embedq import Broker, Delivery, RetryPolicy
from embedq.errors import KeyRefused, StoreBusy, StoreInUse
from embedq.ipc import published_host
from embedq.storage.postgres import connection, driver, election
from embedq.storage.postgres.store import PostgresStore, open_postgres_store
from tests.app.harness import spawn
from tests.app.postgres_cluster import end_host_session, epoch_of, execute, on_another_machine
from tests.ipc.tcp import free_port, make_keys
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, line_of

every_place = pytest.mark.parametrize("place", [str, on_another_machine], ids=["local", "remote"])


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def bodies(broker):
    return [each.body for each in broker.queue("q").peek(100)]


def published(url):
    return execute(url, "SELECT endpoint FROM host")[0][0]


def test_roles(postgres_url, stack):
    host = stack.enter_context(Broker(postgres_url, role="host"))
    with pytest.raises(StoreInUse, match=socket.gethostname()):
        Broker(postgres_url, role="host").start()
    client = stack.enter_context(Broker(postgres_url, role="client"))
    client.queue("q").put(b"1")
    host.stop()
    # The client has not taken over, or this role would be refused.
    stack.enter_context(Broker(postgres_url, role="host"))
    assert (bodies(client), epoch_of(postgres_url)) == ([b"1"], 2)


def test_unclean_start_follows_only_a_host_that_did_not_close(postgres_url):
    def started():
        broker = Broker(postgres_url)
        for name in ("started", "unclean_start"):
            broker.on(name, notices.append)
        return broker

    notices = []
    with started():
        pass
    with started():
        end_host_session(postgres_url)
        wait_until(lambda: len(notices) == 4)
    with started():
        pass
    assert [(each.name, each.fields["epoch"]) for each in notices] == [
        ("started", 1),
        ("started", 2),
        ("started", 3),
        ("unclean_start", 3),
        ("started", 4),
    ]
    assert f"process {os.getpid()}" in notices[3].fields["cause"]


@every_place
def test_running_job_survives_a_clean_hand_over(postgres_url, stack, place, caplog):
    host = stack.enter_context(Broker(postgres_url))
    successor = Broker(place(postgres_url))
    runs, finish = [], threading.Event()

    @successor.job(retry=RetryPolicy(max_attempts=1))
    def work():
        runs.append(1)
        return finish.wait(TIMEOUT_S)

    stack.enter_context(successor)
    handle = work.enqueue()
    wait_until(lambda: runs)
    host.stop()
    successor.queue("q").put(b"1")
    finish.set()
    assert (handle.result(TIMEOUT_S), runs, epoch_of(postgres_url)) == (True, [1], 2)
    assert not caplog.records


@pytest.mark.parametrize("committed", [False, True])
@pytest.mark.parametrize("sender", ["host", "remote client"])
def test_put_is_stored_once_if_the_connection_ends_in_its_commit(
    postgres_url, stack, monkeypatch, sender, committed
):
    broker = stack.enter_context(Broker(postgres_url))
    if sender != "host":
        broker = stack.enter_context(Broker(on_another_machine(postgres_url), role="client"))
    commit = PostgresStore._commit_group

    def commit_and_disconnect(store, batch):
        if store.epoch > 1 or not any("Put" in type(op).__name__ for op in batch):
            return commit(store, batch)
        if committed:
            commit(store, batch)
        socket_ = socket.socket(fileno=store.connection._socket)
        socket_.shutdown(socket.SHUT_RDWR)
        socket_.detach()
        return store.connection.wait() if committed else commit(store, batch)

    monkeypatch.setattr(PostgresStore, "_commit_group", commit_and_disconnect)
    receipt = broker.queue("q").put(b"1")
    assert [each.id for each in broker.queue("q").peek(5)] == [receipt.id]
    assert (receipt.seq == 1, epoch_of(postgres_url)) == (committed, 2)


def test_host_continues_if_its_process_cannot_look_it_up(postgres_url, stack, monkeypatch):
    def refuse(_url, **_):
        raise StoreBusy("too many clients")

    broker = stack.enter_context(Broker(postgres_url))
    monkeypatch.setattr(published_host, "find_host", refuse)
    end_host_session(postgres_url)
    broker.queue("q").put(b"1")
    assert (bodies(broker), epoch_of(postgres_url)) == ([b"1"], 2)


def test_slow_statement_continues_while_its_server_responds(postgres_url, monkeypatch):
    checks, is_current = [], driver.is_current
    monkeypatch.setattr(connection, "_POLL_MS", 1)
    monkeypatch.setattr(driver, "is_current", lambda *args: checks.append(1) or is_current(*args))
    with closing(connection.PostgresConnection(postgres_url)) as db:
        while not checks:
            assert db.execute("SELECT 1 FROM pg_sleep(0.1)").fetchall() == [(1,)]


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"host": "a,b,c", "port": "1,2,3"}, {"host": "b,a,c", "port": "2,1,3"}),
        ({"host": "b,b", "port": "1,2"}, {"host": "b,b", "port": "2,1"}),
        ({"host": "a,b", "port": "2"}, {"host": "b,a", "port": "2,2"}),
        ({"host": "a,b"}, {"host": "b,a"}),
        ({"host": "a,b", "hostaddr": "192.0.2.1,192.0.2.2"}, {}),
        ({}, {}),
    ],
)
def test_latest_server_is_tried_first(given, expected):
    assert driver._server_order(given, ("b", "2")) == expected


FORK = """
import os, sys
from embedq import Broker

broker = Broker(sys.argv[1])
broker.start()
if (child := os.fork()) == 0:
    broker.queue("q").put(b"first child")
    sys.exit()
assert os.waitpid(child, 0)[1] == 0
broker.queue("q").put(b"parent")
if os.fork() == 0:
    print("forked", flush=True)
    sys.stdin.readline()
    broker.queue("q").put(b"second child")
    print("put", flush=True)
    sys.exit()
os.wait()
"""


@pytest.mark.parametrize("parent_is_host", [True, False])
def test_forked_child_neither_ends_nor_keeps_the_lock(postgres_url, stack, parent_is_host):
    if not parent_is_host:
        stack.enter_context(Broker(postgres_url))
    parent = spawn(stack, FORK, postgres_url)
    assert line_of(parent) == "forked\n"
    assert epoch_of(postgres_url) == 1
    [(backend,)] = execute(postgres_url, "SELECT backend FROM host")
    parent.kill()
    if parent_is_host:
        locks = f"SELECT 1 FROM pg_locks WHERE pid={backend}"
        wait_until(lambda: not execute(postgres_url, locks))
        # If the child had kept the connection, only the idle timeout would have ended it.
        assert f"[{backend}] FATAL:  terminating" not in server_log(postgres_url)
    parent.stdin.write("\n")
    parent.stdin.flush()
    assert line_of(parent) == "put\n"
    with Broker(postgres_url) as broker:
        assert bodies(broker) == [b"first child", b"parent", b"second child"]


def server_log(url):
    return execute(url, "SELECT pg_read_file(current_setting('data_directory')||'/../log')")[0][0]


def test_default_endpoint_is_loopback_if_postgres_is_local(postgres_url):
    with Broker(postgres_url):
        assert published(postgres_url).startswith("tcp://127.0.0.1:")
    assert published(postgres_url) == ""


@pytest.mark.parametrize(
    ("bound", "local_address", "expected"),
    [
        ("tcp://0.0.0.0:5555", "192.0.2.7", "tcp://192.0.2.7:5555"),
        ("tcp://[::]:5555", "2001:db8::7", "tcp://[2001:db8::7]:5555"),
        ("tcp://0.0.0.0:5555", "127.0.0.1", f"tcp://{socket.gethostname()}:5555"),
        ("tcp://0.0.0.0:5555", None, f"tcp://{socket.gethostname()}:5555"),
        ("tcp://192.0.2.8:5555", "192.0.2.7", "tcp://192.0.2.8:5555"),
    ],
)
def test_wildcard_is_published_as_an_address(bound, local_address, expected):
    assert published_host.published_endpoint(bound, local_address) == expected


def test_fixed_port_is_published_once_it_is_free(postgres_url, stack, caplog):
    occupant = stack.enter_context(socket.create_server(("127.0.0.1", free_port())))
    endpoint = f"tcp://127.0.0.1:{occupant.getsockname()[1]}"
    stack.enter_context(Broker(postgres_url, endpoint=endpoint)).queue("q").put(b"1")
    wait_until(lambda: f"cannot listen on {endpoint}" in caplog.text)
    assert published(postgres_url) == ""
    client = stack.enter_context(Broker(on_another_machine(postgres_url)))
    assert client.backend.route == "database"
    occupant.close()
    wait_until(lambda: client.backend.route == "tcp")
    assert (bodies(client), published(postgres_url)) == ([b"1"], endpoint)


def test_keys_admit_clients_without_database_access(postgres_url, stack, tmp_path):
    keys = make_keys(tmp_path / "keys", "allowed", "removed")
    for file in keys.glob("*/removed*"):
        file.unlink()
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    stack.enter_context(Broker(postgres_url, endpoint=endpoint, keys=keys))
    client = stack.enter_context(Broker(endpoint, keys=keys / "allowed.secret"))
    client.queue("q").put(b"1")
    end_host_session(postgres_url)
    client.queue("q").put(b"2")
    assert bodies(stack.enter_context(Broker(on_another_machine(postgres_url)))) == [b"1", b"2"]
    with pytest.raises(KeyRefused):
        Broker(endpoint, keys=keys / "removed.secret").start()


CRASHING_CONSUMER = """
import os, sys
from embedq import Broker

broker = Broker(sys.argv[1])

@broker.queue("q").consumer(prefetch=50)
def handle(body: bytes):
    if body == b"crash":
        os._exit(0)

broker.run()
"""


@pytest.mark.parametrize("limit", ["queue", "message", "crashes"])
def test_unstarted_message_is_not_dead_lettered_on_another_machine(postgres_url, stack, limit):
    options = {"queue": {"retry": RetryPolicy(max_attempts=1)}, "crashes": {"max_crashes": 1}}
    with Broker(postgres_url) as broker:
        queue = broker.queue("q", **options.get(limit, {}))
        queue.put_many([b"before"] * 22)
        own = {"max_attempts": 1} if limit == "message" else {}
        queue.put_many([b"crash", *[b"after"] * 10], **own)
    assert spawn(stack, CRASHING_CONSUMER, postgres_url).wait(TIMEOUT_S) == 0
    # The next host cannot tell which of the open deliveries have started.
    query = "SELECT body FROM delivery JOIN msg USING (seq) WHERE ended IS NULL"
    assert [body for (body,) in execute(postgres_url, query) if body != b"before"] == [b"crash"]


@pytest.mark.parametrize("asynchronous", [False, True])
def test_last_attempts_keep_their_order_among_prefetched_messages(postgres_url, asynchronous):
    broker, received = Broker(postgres_url), []
    queue = broker.queue("q")
    for first in range(0, 90, 30):
        queue.put_many([str(n) for n in range(first, first + 28)])
        queue.put_many([str(first + 28), str(first + 29)], max_attempts=1)

    def receive(body: str, delivery: Delivery):
        received.append((int(body), delivery.attempt))

    async def areceive(body: str, delivery: Delivery):
        receive(body, delivery)

    queue.consumer(areceive if asynchronous else receive, prefetch=50, concurrency=1)
    with broker:
        broker.join(timeout=TIMEOUT_S)
    assert received == [(n, 1) for n in range(90)]


@pytest.mark.parametrize("is_frozen", [False, True])
def test_session_in_the_middle_of_a_message_is_ended_only_if_its_host_is_frozen(
    postgres_url, monkeypatch, is_frozen
):
    monkeypatch.setattr(election, "_HEARTBEAT_S", 0.02)
    monkeypatch.setattr(election, "_LONG_CALL_MS", 100 if is_frozen else 2_000)
    monkeypatch.setattr(election, "_STUCK_MS", 0)
    thaw, execute_ = threading.Event(), connection.PostgresConnection.execute

    def freeze_after_report(db, statement, *parameters):
        cursor = execute_(db, statement, *parameters)
        if "lock_shared" in statement:
            cursor.rowcount  # noqa: B018
            has_reported.set()
            if is_frozen:
                thaw.wait(TIMEOUT_S)
        return cursor

    has_reported = threading.Event()
    monkeypatch.setattr(connection.PostgresConnection, "execute", freeze_after_report)
    host = open_postgres_store(postgres_url)
    try:
        with host._mutex:
            os.write(host.connection._socket, b"Q\0\0\1\0")
            assert has_reported.wait(TIMEOUT_S)
            if is_frozen:
                wait_until(lambda: election.find_host(postgres_url) is None, interval=0.05)
            else:
                assert election.find_host(postgres_url).silent_s == 0
            host.connection.abandon("the test has written to its socket")
    finally:
        thaw.set()
        host.close(clean=False)
