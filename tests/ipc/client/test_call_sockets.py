"""Puts, claims and settlements that the calling thread sends on a socket of its own."""

import os
import select
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import takewhile
from types import SimpleNamespace

import pytest

from embedq.broker.dispositions import ACK, RELEASED
from embedq.errors import NoHost, QueueFull, StoreClosed
from embedq.ipc import protocol
from embedq.ipc.call_format import MAX_BYTES, REQUEST_HEADER
from embedq.ipc.client import call_sockets
from embedq.ipc.client.call_sockets import CallSocket
from embedq.ipc.client.connection import Connection
from embedq.ipc.host import call_listener
from embedq.ipc.host.requests import RequestHandler
from embedq.ipc.host.unix_router import UnixRouter
from embedq.ipc.runtime_dir import calls_path
from embedq.message import Draft
from tests.ipc.client.connected import Client, reconnect
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.reliability.interrupt_injection import interruptions
from tests.routes import socket_only

pytestmark = pytest.mark.skipif(not hasattr(select, "epoll"), reason="only on systems with epoll")


@pytest.fixture
def client(host, monkeypatch):
    """A client without the timers that would hide a lost wakeup."""
    monkeypatch.setattr(call_sockets, "_WAIT_MS", 600_000)
    monkeypatch.setattr(call_sockets, "_RETRY_S", 0)
    monkeypatch.setattr("embedq.ipc.client.connection.TICK_S", 600)
    created = Client(host)
    host.stack.callback(created.engine.close)
    wait_until_idle(created)
    return created


@pytest.fixture
def pool(client):
    with ThreadPoolExecutor(4) as executor:
        yield executor
        client.engine.close()


def open_socket(client):
    """Ask for a call socket as a call does, and return whether one is idle."""
    connection = client.engine._connection
    if not connection._call_sockets.idle:
        connection._call_sockets._is_wanted = True
        connection._wakeup.send()
    return bool(connection._call_sockets.idle)


def wait_until_idle(client):
    """Wait until the next blocking call will use a call socket, if the route has them."""
    connection = client.engine._connection
    if client.host.route == "socket":
        wait_until(lambda: not connection._call_sockets.left and open_socket(client))
    wait_until(lambda: connection._wakeup.send() or not connection._requests.outbox)


def stored_bodies(client):
    return [message.body for message in client.host.engine.peek(client.host.queue, 10_000)]


@pytest.fixture
def dispatched(client, monkeypatch):
    """The frames that the connection thread has processed."""
    frames, dispatch = [], Connection._dispatch

    def record(connection, frame):
        frames.append(frame)
        dispatch(connection, frame)

    monkeypatch.setattr(Connection, "_dispatch", record)
    return frames


@contextmanager
def unread_zeromq(host):
    """Keep the host from reading its ZeroMQ socket."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(UnixRouter, "receive", lambda _: None)
        yield
    for router in host.server._routers.values():
        host.server._loop.call_soon_threadsafe(router.read)


@socket_only
def test_blocking_calls_bypass_the_connection_thread(client, dispatched):
    engine = client.engine
    engine.put_many(client.queue, [b"x"] * 3)
    for timeout in (0, 20, None):
        (lease,) = engine.wait_claim(client.group, 1, timeout)
        engine.put(client.queue, b"y")
        engine.put_drafts(client.queue, [Draft(b"z")])
        engine.put_batches([(client.queue, [Draft(b"b")])])
        assert engine.settle([(lease, ACK)]) == []
    assert stored_bodies(client) == [b"y", b"z", b"b"] * 3
    assert dispatched == []


@socket_only
def test_socket_is_opened_by_the_calls_that_miss_it(host):
    client = Client(host)
    host.stack.callback(client.engine.close)
    assert not host.server._calls
    wait_until(lambda: client.engine.put(client.queue, b"x") and len(host.server._calls) == 1)
    client.engine.close()
    wait_until(lambda: not host.server._calls)


@socket_only
def test_refusal_keeps_the_socket(client, dispatched):
    queue = client.engine.declare("small", {"max_length": 1, "when_full": "reject"})
    client.engine.put(queue, b"x")
    dispatched.clear()
    for _ in range(2):
        with pytest.raises(QueueFull):
            client.engine.put(queue, b"y")
    assert dispatched == []


@socket_only
@pytest.mark.parametrize("size", [MAX_BYTES - 200, MAX_BYTES - 20, MAX_BYTES + 1])
def test_bodies_around_the_size_of_a_packet_arrive_whole(client, size):
    body = os.urandom(size)
    for _ in range(2):
        client.engine.put(client.queue, body)
        (lease,) = client.engine.wait_claim(client.group)
        assert lease.message.body == body


@socket_only
def test_call_does_not_overtake_an_earlier_zeromq_message(client, pool):
    connection, queue = client.engine._connection, client.queue
    with unread_zeromq(client.host):
        connection.send(lambda n, seen: protocol.Put(n, queue.id, 0, [b"first"], seen), id)
        wait_until_idle(client)
        second = pool.submit(client.engine.put, queue, b"second")
        wait_until(lambda: client.host.server._calls._received)
    second.result(TIMEOUT_S)
    assert stored_bodies(client) == [b"first", b"second"]


@socket_only
def test_zeromq_message_does_not_overtake_an_earlier_call(client, monkeypatch):
    server, queue = client.host.server, client.queue
    removed = threading.Event()
    fd = server._calls._poll_set.fileno()
    server._loop.call_soon_threadsafe(lambda: (server._loop.remove_reader(fd), removed.set()))
    assert removed.wait(TIMEOUT_S)
    monkeypatch.setattr(call_sockets, "_WAIT_MS", 0)
    first = client.engine._connection.send(
        lambda n, seen: protocol.Put(n, queue.id, 0, [b"first"], seen), id, blocking=True
    )
    assert first.sent
    client.engine.put(queue, bytes(MAX_BYTES + 1))
    assert stored_bodies(client)[0] == b"first"


@socket_only
def test_response_does_not_overtake_the_notification_of_lost_leases(client, pool, monkeypatch):
    engine, connection = client.engine, client.engine._connection
    engine.put(client.queue, b"x")
    (lease,) = engine.wait_claim(client.group)
    is_blocked, resume, on_push = threading.Event(), threading.Event(), connection._on_push

    def slow_push(frame):
        is_blocked.set()
        assert resume.wait(TIMEOUT_S)
        on_push(frame)

    def put_and_check():
        engine.put(client.queue, b"y")
        return lease.is_held

    monkeypatch.setattr(connection, "_on_push", slow_push)
    client.host.engine.settle([(each, ACK) for each in client.host.group.leases.values()])
    assert is_blocked.wait(TIMEOUT_S)
    was_held = pool.submit(put_and_check)
    wait_until(lambda: stored_bodies(client) == [b"y"] and connection._call_sockets.idle)
    resume.set()
    assert not was_held.result(TIMEOUT_S)


@socket_only
def test_slow_response_arrives_through_zeromq(client, pool, dispatched, monkeypatch):
    monkeypatch.setattr(call_sockets, "_WAIT_MS", 0)
    claim = pool.submit(client.engine.wait_claim, client.group)
    wait_until(lambda: client.host.group.waiters and not client.host.server._calls)
    client.host.engine.put(client.host.queue, b"x")
    assert [lease.attempt for lease in claim.result(TIMEOUT_S)] == [1]
    assert [type(each) for each in dispatched] == [protocol.SettleAndClaimResult]


@socket_only
def test_reconnect_moves_a_waiting_call_to_the_new_connection(client, pool):
    claim = pool.submit(client.engine.wait_claim, client.group)
    wait_until(lambda: client.host.group.waiters)
    reconnect(client.engine._connection)
    wait_until(lambda: client.engine.handshakes == 2)
    client.engine.put_many(client.queue, [b"x", b"y"])
    assert [lease.message.body for lease in claim.result(TIMEOUT_S)] == [b"x"]
    assert len(client.host.group.leases) == 1


@socket_only
@pytest.mark.parametrize("reason", ["other user", "too many", "few descriptors"])
def test_refused_socket_is_tried_again(host, monkeypatch, reason):
    monkeypatch.setattr(call_sockets, "_RETRY_S", 1e-9)
    client = Client(host)
    host.stack.callback(client.engine.close)
    name, value = {
        "other user": ("is_allowed", lambda _: False),
        "too many": ("_DESCRIPTOR_SHARE", 0),
        "few descriptors": ("_RESERVED_DESCRIPTORS", 1 << 62),
    }[reason]
    sockets = client.engine._connection._call_sockets
    with monkeypatch.context() as patch:
        patch.setattr(call_listener, name, value)
        wait_until(lambda: client.engine.put(client.queue, b"x") and sockets._retry_at)
        assert not host.server._calls
    wait_until(lambda: client.engine.put(client.queue, b"x") and sockets.idle)


@socket_only
def test_host_that_is_short_of_descriptors_gets_them_back(client, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(call_listener, "descriptors", SimpleNamespace(are_free=lambda _: False))
        patch.setattr(call_listener, "_RESERVED_DESCRIPTORS", 1 << 62)
        wait_until(lambda: not client.host.server._calls)
        client.engine.put(client.queue, b"x")
    wait_until_idle(client)
    assert (stored_bodies(client), client.engine.handshakes) == ([b"x"], 1)


@socket_only
def test_deleted_socket_file_is_recreated(client):
    calls_path(client.host.server.endpoint).unlink()
    reconnect(client.engine._connection)
    wait_until(lambda: client.engine.handshakes == 2)
    wait_until(lambda: open_socket(client))


@socket_only
@pytest.mark.parametrize("packet", [b"short", REQUEST_HEADER.pack(99, 0, 0) + b"\xc1"])
def test_malformed_packet_does_not_stop_the_host(client, packet):
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as stranger:
        stranger.connect(str(calls_path(client.host.server.endpoint)))
        stranger.send(packet)
        assert stranger.recv(10) == b""
    taken = client.engine._connection._call_sockets.idle.pop()
    taken.socket.send(packet)
    wait_until(lambda: not client.host.server._calls or client.engine.handshakes == 2)
    taken.socket.close()
    client.engine.put(client.queue, b"x")
    assert stored_bodies(client) == [b"x"]


@socket_only
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_closes_its_copies_only(client, dispatched):
    calls = client.host.server._calls
    owners = [*calls._sockets.values(), *client.engine._connection._call_sockets.idle]
    sockets = [calls._listener, *(each.socket for each in owners)]
    if not (pid := os.fork()):
        os._exit(sum(each.fileno() != -1 for each in sockets))
    assert (len(sockets), os.waitpid(pid, 0)[1]) == (3, 0)
    client.engine.put(client.queue, b"x")
    assert dispatched == []


def test_get_of_a_ready_message_needs_no_task_in_the_host(client, monkeypatch):
    client.engine.put_many(client.queue, [b"x"] * 3)
    client.engine.wait_claim(client.group)
    monkeypatch.setattr(RequestHandler, "_claim_alone", None)
    for timeout in (0, None):
        assert len(client.engine.wait_claim(client.group, 1, timeout)) == 1


def test_response_for_another_thread_is_forwarded(client, pool):
    for number in range(10):
        claim = pool.submit(client.engine.wait_claim, client.group)
        wait_until(lambda: client.host.group.waiters)
        client.engine.put(client.queue, b"%d" % number)
        assert claim.result(20)[0].message.body == b"%d" % number


@pytest.mark.slow
def test_concurrent_callers_receive_their_own_responses(client, pool):
    bodies = [b"%d" % number for number in range(200)]
    seqs = pool.map(lambda body: client.engine.put(client.queue, body), bodies, timeout=60)
    assert [body for _, body in sorted(zip(seqs, bodies, strict=True))] == stored_bodies(client)


@pytest.fixture
def blocked_put(client, pool):
    client.engine.declare("orders", {"max_length": 1, "when_full": "block"})
    client.engine.put(client.queue, b"first")
    wait_until_idle(client)
    future = pool.submit(client.engine.put, client.queue, b"second")
    wait_until(lambda: client.host.queue.blocked_puts)
    return future


def test_blocked_put_does_not_block_other_threads(client, blocked_put):
    (lease,) = client.engine.wait_claim(client.group)
    client.engine.settle([(lease, ACK)])
    assert blocked_put.result(20) == 2


def test_close_fails_a_blocked_put(client, blocked_put):
    client.engine.close()
    assert isinstance(blocked_put.exception(20), StoreClosed)


@socket_only
def test_late_response_to_a_failed_claim_releases_its_lease(client, pool):
    engine = client.engine
    claim = pool.submit(engine.settle_and_claim, client.group, timeout=None, auto_renew=True)
    wait_until(lambda: client.host.group.waiters)
    engine._connection._fail_all(NoHost("the host did not respond"))
    client.host.engine.put(client.host.queue, b"late")
    assert isinstance(claim.exception(20), NoHost)
    assert [lease.attempt for lease in engine.wait_claim(client.group, timeout=20)] == [1]


@socket_only
def test_signal_handler_can_put_while_its_thread_waits(client, monkeypatch):
    exchange = CallSocket.exchange

    def interrupted(each):
        monkeypatch.setattr(CallSocket, "exchange", exchange)
        client.engine.put(client.queue, b"nested")
        return exchange(each)

    monkeypatch.setattr(CallSocket, "exchange", interrupted)
    client.engine.put(client.queue, b"x")
    assert sorted(stored_bodies(client)) == [b"nested", b"x"]


@pytest.mark.slow
def test_put_interrupted_at_any_point_is_stored_at_most_once_and_in_order(client):
    engine, connection, functions = client.engine, client.engine._connection, set()
    for interruption in interruptions():
        body = b"%d" % interruption.number
        wait_until_idle(client)
        if interruption.during(lambda body=body: engine.put(client.queue, body)):
            functions.add(interruption.where.partition(":")[0])
        elif interruption.number > 200:  # the number of points depends on the timing
            break
        engine.put(client.queue, body + b".5")
        wait_until(lambda: not connection._requests)
    numbers = list(map(float, stored_bodies(client)))
    assert numbers == sorted(set(numbers))
    assert ("CallSocket.exchange" in functions) == (client.host.route == "socket")
    assert engine.handshakes == 1


@pytest.mark.slow
def test_get_interrupted_at_any_point_leaves_no_message_leased(client):
    engine, host = client.engine, client.host
    engine.put_many(client.queue, [b"x"] * 3)
    for interruption in interruptions():
        wait_until_idle(client)
        was_interrupted = interruption.during(partial(engine.wait_claim, client.group))
        wait_until(lambda: not engine._connection._requests)
        engine.settle([(lease, RELEASED) for lease in list(client.group.leases.values())])
        leases = engine.wait_claim(client.group, 3, 0)
        assert [(each.seq, each.attempt) for each in leases] == [(1, 1), (2, 1), (3, 1)]
        engine.settle([(lease, RELEASED) for lease in leases])
        assert not host.group.leases, interruption.where
        if not was_interrupted and interruption.number > 200:
            break


@pytest.mark.slow
@pytest.mark.parametrize("call", ["put", "ack", "get_many"])
def test_interruption_at_any_point_gives_a_waiting_consumer_one_message(client, pool, call):
    engine, host, connection = client.engine, client.host, client.engine._connection
    (session,) = host.server._sessions.by_token.values()
    other = engine.declare("other", {})
    group = engine.group(other)

    def next_call():
        if call == "put":
            return partial(engine.put, other, b"x")
        engine.put_many(other, [b"x"] * 2)
        if call == "get_many":
            return partial(engine.wait_claim, group, 2, 0)
        return partial(engine.settle, [(engine.wait_claim(group)[0], ACK)])

    def interrupt(interruption):
        action = next_call()
        claim = pool.submit(engine.settle_and_claim, client.group, timeout=None, auto_renew=True)
        wait_until(lambda: host.group.waiters)
        wait_until_idle(client)
        interrupted = interruption.during(action)
        engine.settle([(lease, RELEASED) for lease in list(group.leases.values())])
        host.engine.put(host.queue, b"x")
        assert engine.settle([(lease, ACK) for lease in claim.result(20).leases]) == []
        wait_until(lambda: not connection._requests)  # the interrupted request may still run
        assert not session.tasks, interruption.where
        assert not host.group.leases, interruption.where
        return interrupted

    assert sum(1 for _ in takewhile(interrupt, interruptions())) > 30
    assert engine.handshakes == 1
