"""An unexpected exception in an IPC thread fails one request, reconnects, or fails the broker."""

import asyncio
import threading

import pytest

from embedq.broker.dispositions import ACK
from embedq.errors import StoreFailed
from embedq.ipc import protocol
from embedq.ipc.client.connection import Connection
from embedq.ipc.client.database_socket import DatabaseSocket
from embedq.ipc.client.dealer import DealerSocket
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.host.database_router import DatabaseRouter
from embedq.ipc.host.session import Session
from embedq.ipc.host.session_manager import SessionManager
from embedq.ipc.runtime_dir import find_host
from embedq.storage.disk import descriptors
from tests.ipc.routers import LocalRouter
from tests.polling import wait_until


@pytest.fixture(autouse=True)
def unrelated_threads():
    """Background threads of earlier tests, which must not consume an injected fault."""
    return set(threading.enumerate()) - {threading.current_thread()}


#: The classes that have the same role on the route through PostgreSQL.
DATABASE_CLASSES = {LocalRouter: DatabaseRouter, DealerSocket: DatabaseSocket}


@pytest.fixture
def fail_once(monkeypatch, unrelated_threads, route):
    """Make the next call of a function raise, after it has had its effect."""

    def patch(owner, name, error=MemoryError):
        if route == "database":
            owner = DATABASE_CLASSES.get(owner, owner)
        original = getattr(owner, name)

        def failing(*args):
            if threading.current_thread() in unrelated_threads:
                return original(*args)
            setattr(owner, name, original)
            original(*args)
            raise error

        monkeypatch.setattr(owner, name, failing)

    return patch


@pytest.fixture
def client(unstarted):
    unstarted.start()
    remote = RemoteEngine(unstarted.client_path)
    remote.open(20)
    yield remote
    remote.close()


@pytest.mark.parametrize(
    "fault",
    [
        (LocalRouter, "receive"),
        (LocalRouter, "receive", SystemExit),
        (protocol, "decode_requests"),
        (Session, "next_message"),
        (SessionManager, "schedule_lease_check"),
        (descriptors, "are_free"),
    ],
)
def test_server_error_that_loses_work_fails_the_broker(host, fail_once, fault):
    events = []
    host.engine.events.on("store_failed", events.append)
    peer = host.peer()
    fail_once(*fault)
    peer.send(protocol.Put(1, host.queue_id, 0, [b"x"]))
    # A failed PostgreSQL store keeps its lock until it is closed, or its session times out.
    wait_until(lambda: events and (host.route == "database" or find_host(host.path) is None))
    with pytest.raises(StoreFailed) as caught:
        host.engine.put(host.queue, b"y")
    assert isinstance(caught.value.__cause__, MemoryError | SystemExit)


def test_server_error_in_one_request_fails_only_that_request(host, fail_once):
    peer = host.peer()
    fail_once(Session, "advance_watermark")
    assert (
        "MemoryError" in peer.request(lambda n: protocol.Put(n, host.queue_id, 0, [b"x"])).message
    )
    assert peer.put(host.queue_id, b"y") == 1


def test_unencodable_response_fails_only_its_request(unstarted, caplog):
    caplog.set_level("CRITICAL", "embedq.ipc")  # xdist cannot transfer a log with a surrogate.

    def broken(*_):
        raise ValueError("\udc80")

    unstarted.start(handlers={"broken": broken})
    peer = unstarted.peer()
    assert isinstance(
        peer.request(lambda n: protocol.Call(n, "broken", [])), protocol.ErrorResponse
    )
    assert peer.put(unstarted.queue_id, b"y") == 1


@pytest.mark.parametrize(
    "fault",
    [(protocol, "decode_responses"), (DealerSocket, "send"), (DealerSocket, "receive_all")],
    ids=lambda f: f[1],
)
def test_client_reconnects_after_an_error_and_stores_the_put_once(client, fail_once, fault):
    orders = client.existing_queue("orders")
    fail_once(*fault)
    assert [asyncio.run(client.aput(orders, b"x")), client.put(orders, b"y")] == [1, 2]


def test_unencodable_request_fails_only_itself(client):
    with pytest.raises(UnicodeEncodeError):
        client._connection.request(lambda n, _: protocol.Call(n, "\udc80", []))
    assert client.admin.queues() == ["orders"]


def test_persistent_client_error_fails_the_client(client, monkeypatch):
    def broken(*_):
        has_failed.set()
        raise MemoryError

    events, has_failed = [], threading.Event()
    client.events.on("store_failed", events.append)
    monkeypatch.setattr(Connection, "_flush", broken)
    client._connection._wake()
    wait_until(has_failed.is_set)  # A flush that had already begun would send the request.
    with pytest.raises(StoreFailed) as caught:
        client.admin.queues()
    assert caught.value.message == client.failure.message
    wait_until(lambda: events)


def test_abort_fails_later_calls_with_the_first_error(client):
    cause = MemoryError()
    client.abort("embedq-loop", cause)
    client.abort("embedq-loop", KeyError())
    with pytest.raises(StoreFailed) as caught:
        client.admin.queues()
    assert caught.value.__cause__ is cause


def test_client_reconnects_when_the_host_drops_its_session(unstarted, client):
    sessions = unstarted.server._sessions
    session = sessions.by_token[client.token]
    unstarted.server._loop.call_soon_threadsafe(sessions.drop, session, "too_slow", "")
    assert client.admin.queues() == ["orders"]
    assert sessions.by_token[client.token] is not session


@pytest.mark.parametrize("how", ["blocking", "async", "fetch"])
def test_lease_survives_a_reconnect_before_its_caller_has_taken_it(client, monkeypatch, how):
    finish, receive, reconnects = client._finish_claim, client._connection._receive, []

    def disconnect(dealer):
        receive(dealer)
        if reconnects:
            dealer.disconnected = reconnects.pop()

    def reconnect_and_finish(*args, **options):
        before = client.handshakes
        reconnects.append(True)
        client._connection._wake()
        wait_until(lambda: client.handshakes > before)
        return finish(*args, **options)

    queue = client.declare("orders", {})
    group = client.group(queue)
    client.put(queue, b"order")
    monkeypatch.setattr(client._connection, "_receive", disconnect)
    monkeypatch.setattr(client, "_finish_claim", reconnect_and_finish)
    if how == "fetch":
        monkeypatch.setattr(client, "_build_claim", without_prefetch(client._build_claim))
        [lease] = client.fetch(group, (), 1).result()
    elif how == "async":
        [lease] = asyncio.run(client.await_claim(group))
    else:
        [lease] = client.wait_claim(group)
    assert client._connection.welcome.tokens == [(0, lease.counter)]
    assert client.settle([(lease, ACK)]) == []
    assert (len(client.held_leases), client._claims) == (0, {})


def without_prefetch(build):
    """A client without a progress table would receive nothing."""
    return lambda *args, **options: build(*args, **options | {"permits": None})
