"""The limit on what a client sends to a host that is not reading."""

import asyncio
import random
from collections import deque

import msgspec
import pytest

from embedq.broker.dispositions import ACK
from embedq.ipc import protocol
from embedq.ipc.client import request_table, window
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.client.pending_request import PendingRequest
from embedq.ipc.client.request_table import RequestTable
from embedq.ipc.client.window import SendWindow
from tests.ipc.routers import LocalRouter
from tests.polling import async_wait_until, wait_until
from tests.processes import TIMEOUT_S
from tests.routes import socket_only

WINDOW = 4 << 20
#: Too large to share a message. Three of them fill the window.
BODY = bytes(WINDOW // 3 + 1)


@pytest.fixture(autouse=True)
def small_window(monkeypatch):
    monkeypatch.setattr(window, "WINDOW_BYTES", WINDOW)


@pytest.fixture
def peers(scripted):
    """A scripted host and its client."""
    host = scripted.host()
    connection = scripted.connection(host_timeout=None)
    host.welcome()
    wait_until(lambda: connection.welcome is not None)
    return host, connection


def put(connection, body=BODY, *, blocking=False):
    def build(n, seen):
        return protocol.Put(n, 1, 0, [body], seen)

    return connection.send(build, lambda _: None, blocking=blocking)


def received_until(host, kind):
    """Return the numbers of the puts before the next frame of a type, and that frame."""
    frame = host.get(kind)
    numbers = [each.n for each in host.inbox if isinstance(each, protocol.Put)]
    host.inbox.clear()
    return numbers, frame


def refuse(host, ping):
    host.send(protocol.ErrorResponse(ping.n, "unsupported_option", "unknown method"))


def test_puts_wait_until_the_host_answers_the_ping(peers):
    host, connection = peers
    puts = [put(connection) for _ in range(6)]
    numbers, ping = received_until(host, protocol.Call)
    assert numbers == [each.n for each in puts[:3]]
    refuse(host, ping)
    numbers, _ = received_until(host, protocol.Call)
    assert numbers == [each.n for each in puts[3:]]


def test_response_makes_room_only_for_what_preceded_it(peers):
    host, connection = peers
    puts = [put(connection) for _ in range(6)]
    received_until(host, protocol.Call)
    host.send(protocol.PutResult(puts[0].n, 1))
    assert host.get(protocol.Put).n == puts[3].n
    assert not connection.forget_blocked_put(puts[3])
    wait_until(lambda: connection.forget_blocked_put(puts[4]))


@pytest.mark.parametrize("blocking", [False, True])
def test_message_above_the_window_passes_and_fills_it(peers, blocking):
    host, connection = peers
    size = WINDOW - 100 if blocking else 3 * WINDOW  # a larger message is never sent blocking
    large = put(connection, bytes(size), blocking=blocking)
    small = put(connection, b"x", blocking=blocking)
    numbers, ping = received_until(host, protocol.Call)
    assert numbers == [large.n]
    refuse(host, ping)
    assert host.get(protocol.Put).n == small.n


def test_next_host_gets_a_whole_window_and_no_forgotten_put(peers, scripted):
    host, connection = peers
    puts = [put(connection) for _ in range(6)]
    received_until(host, protocol.Call)
    assert connection.forget_blocked_put(puts.pop(3))
    host.end()
    host = scripted.host()
    host.welcome()
    numbers, ping = received_until(host, protocol.Call)
    assert numbers == [each.n for each in puts[:3]]
    refuse(host, ping)
    assert [host.get(protocol.Put).n for _ in puts[3:]] == [each.n for each in puts[3:]]


def test_put_that_the_previous_host_was_sent_is_not_forgotten(peers, scripted):
    host, connection = peers
    puts = [put(connection) for _ in range(6)]
    refuse(host, received_until(host, protocol.Call)[1])
    received_until(host, protocol.Call)
    host.end()
    host = scripted.host()
    host.welcome()
    received_until(host, protocol.Call)
    assert not any(map(connection.forget_blocked_put, puts))


def test_put_is_not_forgotten_while_there_is_no_host(peers):
    host, connection = peers
    puts = [put(connection) for _ in range(4)]
    received_until(host, protocol.Call)
    host.end()
    wait_until(lambda: not connection._window.is_full)
    assert not connection.forget_blocked_put(puts[3])


@pytest.mark.parametrize(
    ("build", "is_forgotten"),
    [
        (lambda n, _: protocol.PutRows(n, 1, []), True),
        (lambda n, _: protocol.PutBatches(n, []), True),
        (lambda n, _: protocol.Call(n, "purge", msgspec.Raw(b"\x90")), False),
        (lambda n, _: protocol.SettleAndClaim(n, []), False),
    ],
    ids=["rows", "batches", "call", "settlement"],
)
def test_only_puts_are_forgotten(peers, build, is_forgotten):
    host, connection = peers
    put(connection, bytes(WINDOW))
    _, ping = received_until(host, protocol.Call)
    pending = connection.send(build, lambda _: None)
    assert connection.forget_blocked_put(pending) == is_forgotten
    put(connection, b"last")
    refuse(host, ping)
    host.get(protocol.Put)
    assert list(host.inbox) == ([] if is_forgotten else [pending.frame])


def test_close_with_a_full_window_sends_the_waiting_requests_in_order(peers):
    host, connection = peers
    puts = [put(connection) for _ in range(6)]
    ack = connection.send(lambda n, _: protocol.SettleAndClaim(n, []), lambda _: None)
    received_until(host, protocol.Call)
    assert connection.forget_blocked_put(puts.pop(4))
    connection.close(wait=False)
    bye = host.get(protocol.Bye)
    assert [each.n for each in host.inbox] == [each.n for each in [*puts[3:], ack]]
    host.send(protocol.Ok(bye.n))


@pytest.mark.parametrize("size", [0, 2_000, 100_000])
def test_forgetting_puts_takes_linear_time_and_releases_their_bodies(size, monkeypatch):
    count, body, table = 2_000, bytes(size), RequestTable()
    puts = []
    for _ in range(count):
        n = table.next_number()
        frame = protocol.Put(n, 1, 0, [body], 0)
        puts.append(PendingRequest(n, frame, lambda _: None, idempotent=True))
        table.add(puts[-1])
    visited = []

    class CountingDeque(deque):
        def __iter__(self):
            visited.append(len(self))
            return super().__iter__()

        def remove(self, frame):
            visited.append(len(self))
            super().remove(frame)

    monkeypatch.setattr(request_table, "deque", CountingDeque)
    table.outbox = CountingDeque(table.outbox)
    random.Random(0).shuffle(puts)
    kept = puts.pop()
    for pending in puts:
        assert table.forget_unsent_put(pending)
        forgotten = len(table.outbox) - len(table)
        assert forgotten <= len(table)
        assert forgotten * size <= 1024 * len(table.outbox)
    assert sum(visited) <= count * (4 + size // 1024)
    assert table.next_message() == [kept.frame]


@pytest.mark.parametrize("seed", range(3))
def test_unread_bytes_stay_bounded_and_the_window_always_reopens(seed):
    """The simulated host reads in order, and responds to some requests late or never."""
    rng = random.Random(seed)
    tested = SendWindow()
    messages = [bytes(size) for size in (10, 10_000, WINDOW // 4, 2 * WINDOW)]
    unread, unanswered, pings = [], [], set()
    for n in range(1, 5_000):
        if rng.random() < 0.5:
            if not tested.is_full:
                assert sum(size for size, _ in unread) < WINDOW
                data = rng.choice(messages)
                number = rng.choice([n, n, None])
                tested.add(data, number)
                unread.append((len(data), number))
            elif tested.needs_ping:
                unread.append((len(tested.add_ping(n)), n))
                pings.add(n)
        elif unread and rng.random() < 0.9:
            _, number = unread.pop(0)
            if number in pings:
                tested.confirm(number)
            elif number is not None:
                unanswered.append(number)
        elif unanswered:
            tested.confirm(unanswered.pop(rng.randrange(len(unanswered))))
        assert unread or tested.needs_ping or not tested.is_full
    assert pings


@pytest.fixture
def client(host):
    engine = RemoteEngine(host.client_path)
    host.stack.callback(engine.close)
    engine.open(TIMEOUT_S)
    return engine


def stored(host):
    leases = host.engine.settle_and_claim(host.group, (), 100).leases
    return [lease.message.body[:1] for lease in leases]


@socket_only
def test_cancelled_puts_are_stored_only_if_they_fit_into_the_window(host, client, monkeypatch):
    queue = client.declare("orders", {})

    async def cancel_puts():
        tasks = [asyncio.create_task(client.aput(queue, b"%d" % n + BODY)) for n in range(8)]
        await async_wait_until(lambda: client._connection._window.is_full)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    with monkeypatch.context() as stall:
        stall.setattr(LocalRouter, "receive", lambda _: None)
        asyncio.run(cancel_puts())
    host.server._loop.call_soon_threadsafe(host.server._routers[b"l"].read)
    client.put(queue, b"z")
    assert stored(host) == [b"0", b"1", b"2", b"z"]
    assert len(client._connection._requests) == 0


def test_puts_that_wait_for_a_full_queue_do_not_block_other_calls(host, client):
    queue = client.declare("orders", {"max_length": 1})
    client.put(queue, b"first")

    async def put_and_consume():
        puts = asyncio.gather(*[client.aput(queue, b"%d" % n + BODY) for n in range(5)])
        group, received = await asyncio.to_thread(client.group, queue), []
        for _ in range(6):
            [lease] = await client.await_claim(group, 1, TIMEOUT_S)
            received.append(lease.message.body[:1])
            await client.asettle([(lease, ACK)])
        await puts
        return received

    assert sorted(asyncio.run(put_and_consume())) == [b"0", b"1", b"2", b"3", b"4", b"f"]


def test_host_reopens_the_window_while_every_put_waits(client):
    queue = client.declare("orders", {"max_length": 1})
    client.put(queue, b"first")

    async def call_behind_waiting_puts():
        puts = [asyncio.create_task(client.aput(queue, BODY)) for _ in range(7)]
        await asyncio.sleep(0)  # which queues them
        assert await client.acall("queues")
        assert not any(each.done() for each in puts)

    asyncio.run(call_behind_waiting_puts())
    assert client.handshakes == 1
