"""MMQP polls of grouped messages, which are all that the original client sends."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from embedq import Broker, EmbedqError
from embedq.broker.admin import Admin
from embedq.net import Connection
from embedq_transports.mmqp import MMQP, polling
from embedq_transports.mmqp.polling import Polling
from embedq_transports.mmqp.requests import Poll, Send, encode_request
from tests.interop.host import hosting
from tests.interop.mmqp_client import Mack, Poller, Reader, messages
from tests.polling import wait_until

URL = "mmqp://127.0.0.1:0"


@pytest.fixture
def no_successors(monkeypatch):
    """Make claims of successors fail, so that each message of a group is sent as its own part."""

    def fail(*_):
        raise EmbedqError("the request failed")

    monkeypatch.setattr(Admin, "claim_successors", fail)


def stalled_poll(address):
    """Start a poll and stop reading at the first byte of its response."""
    sock = socket.create_connection(address, 60)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    sock.sendall(encode_request(Poll("orders", 9)))
    assert sock.recv(1) == b"M"
    return sock


def consume(queue, count):
    """Return the start of the body and the attempt of the next messages."""
    result = []
    for _ in range(count):
        with queue.get(timeout=60) as delivery:
            result.append((delivery.body[:5], delivery.attempt))
    return result


def bodies(found) -> list[str]:
    return [each.body for each in found]


def test_one_poll_returns_a_whole_group_in_order(orders, address):
    for number in range(20):
        assert Mack(address).send("orders", str(number)) == ""
    assert bodies(Poller(address).poll("orders", 15)) == [str(n) for n in range(15)]
    assert bodies(Poller(address).poll("orders", 255)) == [str(n) for n in range(15, 20)]
    assert Poller(address).poll("orders", 255) == []
    wait_until(lambda: orders.stats().length == 0)


def test_each_group_keeps_its_order(orders, address):
    for number in range(12):
        orders.put(str(number), ordering_key=["a", "b", None][number % 3])
    found = Poller(address).poll("orders", 255)
    for group in ("a", "b", "main"):
        numbers = [int(each.body) for each in found if each.group == group]
        assert numbers == sorted(numbers)
        assert len(numbers) == 4


def test_answer_bytes_applies_within_a_group(orders, broker):
    address = broker.listen(URL, transport=MMQP, answer_bytes=2_048).address
    orders.put_many(["a" * 800] * 5, ordering_key="g")
    sizes = []
    while found := Poller(address).poll("orders", 255):
        sizes.append(len(found))
    assert sizes == [2, 2, 1]


@pytest.mark.slow
def test_disconnect_between_parts_keeps_the_unsent_messages(orders, address, no_successors):
    orders.put("first", ordering_key="g")
    orders.put("x" * 8_000_000, ordering_key="g")
    orders.put("last", ordering_key="g")
    with socket.create_connection(address, 60) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        sock.sendall(encode_request(Poll("orders", 3)))
        assert sock.recv(1) == b"M"
        wait_until(lambda: orders.stats().length == 2)
    with orders.get(timeout=60) as delivery:
        assert (len(delivery.body), delivery.attempt) == (8_000_000, 1)
    with orders.get(timeout=60) as delivery:
        assert (delivery.body, delivery.attempt) == ("last", 1)


@pytest.mark.slow
@pytest.mark.parametrize("sends_more", [False, True])
def test_shutdown_between_parts_terminates_the_list(orders, broker, sends_more, no_successors):
    listener = broker.listen(URL, transport=MMQP)
    orders.put("first", ordering_key="g")
    orders.put("x" * 8_000_000, ordering_key="g")
    orders.put("last", ordering_key="g")
    later = encode_request(Send("orders", b"later"))
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        sock.settimeout(60)
        sock.connect(listener.address)
        sock.sendall(encode_request(Poll("orders", 3)) + later * sends_more)
        answer = b""
        while len(answer) < 1_000:  # until the second message is being sent
            answer += sock.recv(1_000)
        (connection,) = listener.inner._site.connections
        listener.inner._network.post(connection.drain)  # as at the end of the grace period
        wait_until(lambda: connection.is_closing)
        while part := sock.recv(1 << 20):
            answer += part
    # The error for unserved requests follows the list.
    error = b"MMQP|0.1|R|SHUTTING_DOWN||0" * sends_more
    assert answer.endswith(b"\0" + error)
    found = messages(answer.removesuffix(error))
    assert [len(each.body) for each in found] == [5, 8_000_000]
    assert orders.peek(9)[-1].body == b"last"


@pytest.mark.parametrize("sends_more", [False, True])
def test_reset_is_disabled_during_a_final_poll_response(orders, address, monkeypatch, sends_more):
    # A reset would discard acked messages. It stays enabled only if a send follows the poll,
    # because a graceful close would confirm that send.
    resets: list[bool] = []
    monkeypatch.setattr(Connection, "reset_if_killed", lambda _, *, on: resets.append(on))
    orders.put("first", ordering_key="g")
    orders.put("x" * 8_000_000, ordering_key="g")
    later = encode_request(Send("orders", b"later"))
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        sock.settimeout(60)
        sock.connect(address)
        sock.sendall(encode_request(Poll("orders", 9)) + later * sends_more)
        answer = b""
        while len(answer) < 1_000:  # until the second message is being sent
            answer += sock.recv(1_000)
        assert resets[-1] is sends_more


@pytest.mark.slow
def test_pipelined_poll_waits_for_the_previous_response_to_drain(orders, address):
    # Each response exceeds `unsent_most_bytes`.
    orders.put_many(["x" * 6_000_000] * 3)
    with socket.create_connection(address, 60) as sock:
        sock.sendall(encode_request(Poll("orders", 1), ending=b"\0") * 3)
        wait_until(lambda: orders.stats().length < 3 or sock.recv(1, socket.MSG_PEEK))
        answer = b""
        while part := sock.recv(1 << 20):
            answer += part
    assert answer.count(b"MMQP|0.1|M|") == 3
    wait_until(lambda: orders.stats().length == 0)


def test_skipped_messages_are_held_without_their_content(orders, address, monkeypatch):
    held: list[tuple[int, int]] = []
    end = Polling._end

    def recording(polling, result):
        held.append((len(polling._skipped), sum(len(each.body) for each in polling._skipped)))
        end(polling, result)

    monkeypatch.setattr(Polling, "_end", recording)
    for number in range(300):
        orders.put(f"{number:04}" * 250, headers={"n": str(number)})
    orders.put("mine", ordering_key="g")
    assert [each.body for each in Reader(address).poll("orders", "g")] == ["mine"]
    assert held == [(300, 0)]
    got = orders.get_many(300, timeout=60)
    assert [each.body for each in got] == [f"{number:04}" * 250 for number in range(300)]
    assert [each.headers["n"] for each in got] == [str(number) for number in range(300)]


@pytest.mark.parametrize("count", [2, 10])
def test_simultaneous_polls_of_one_group_get_one_message_each(orders, broker, monkeypatch, count):
    monkeypatch.setattr(polling, "_STALL_S", 3_600)
    orders.put_many(list("0123456789"), ordering_key="g")
    listener = broker.listen(URL)
    request = b"MMQP|\0.\1|P|\0:\0|\1\6orders|\1\0"
    with ThreadPoolExecutor(count) as pool:
        with broker.backend.writer.lock:  # no claim completes until all polls have arrived
            responses = pool.map(Poller(listener.address).ask, [request] * count)
            wait_until(lambda: listener.stats.bytes_in == count * len(request))
        received = sorted(bodies(messages(each)) for each in responses)
    assert received == [[str(number)] for number in range(count)]


def test_simultaneous_group_polls_do_not_hide_messages(orders, address, monkeypatch):
    monkeypatch.setattr(polling, "_STALL_S", 3_600)
    for group in "abcd":
        orders.put(group, ordering_key=group)
    with ThreadPoolExecutor(6) as pool:
        received = pool.map(lambda group: bodies(Reader(address).poll("orders", group)), "xydcba")
    assert list(received) == [[], [], ["d"], ["c"], ["b"], ["a"]]


@pytest.mark.parametrize("role", ["host", "client"])
@pytest.mark.parametrize("groups", [1, 5])
def test_grouped_messages_are_polled_in_few_commits(path, role, groups):
    with Broker(path) as host, Broker(path, role="client") as client:
        orders = host.queue("orders")
        for group in range(groups):
            orders.put_many(map(str, range(255 // groups)), ordering_key=f"g{group}")
        address = (host if role == "host" else client).listen(URL).address
        before = host.stats().commits
        found = Poller(address).poll("orders", 255)
        wait_until(lambda: orders.stats().stored == 0)
        assert host.stats().commits - before < 50
        assert orders.group().stats().acked == 255
    for group in range(groups):
        numbers = [int(each.body) for each in found if each.group == f"g{group}"]
        assert numbers == list(range(255 // groups))


@pytest.mark.parametrize(("body", "options"), [(b"\xff", {}), ("delayed", {"delay": "1h"})])
def test_undeliverable_message_is_not_overtaken_in_its_group(orders, address, body, options):
    orders.put_many(["a", "b"], ordering_key="g")
    orders.put(body, ordering_key="g", **options)
    orders.put("c", ordering_key="g")
    assert bodies(Poller(address).poll("orders", 9)) == ["a", "b"]
    assert Poller(address).poll("orders", 9) == []
    assert orders.stats().stored == 2


def test_expired_message_in_a_group_is_not_delivered(orders, broker, address):
    receipts = orders.put_many(list("abcd"), ordering_key="g")
    broker.backend.admin.set_expiry("orders", receipts[2].seq, 1)
    assert bodies(Poller(address).poll("orders", 9)) == ["a", "b", "d"]
    assert [each.reason for each in orders.dead.list()] == ["expired"]


LARGE_GROUP = ["first", "x" * 8_000_000, "last"]


def test_unread_response_blocks_its_group_and_is_released_in_order(orders, address, monkeypatch):
    monkeypatch.setattr(polling, "_STALL_S", 0.01)
    orders.put_many(LARGE_GROUP, ordering_key="g")
    with stalled_poll(address):
        assert Poller(address).poll("orders", 9) == []
    assert consume(orders, 3) == [("first", 1), ("xxxxx", 1), ("last", 1)]


def test_successors_are_recovered_if_their_head_is_settled_elsewhere(orders, broker, address):
    first, *_ = orders.put_many(LARGE_GROUP, ordering_key="g")
    with stalled_poll(address):
        broker.backend.admin.settle_by_id("orders", "default", first.seq, "ack")
        assert consume(orders, 1) == [("xxxxx", 1)]
    assert consume(orders, 1) == [("last", 1)]
    assert orders.stats().stored == 0


@pytest.mark.slow
def test_kill_during_a_response_counts_an_attempt_and_keeps_the_order(path):
    with Broker(path) as broker:
        broker.queue("orders").put_many(LARGE_GROUP, ordering_key="g")
    with hosting(path, URL) as host, stalled_poll(host.addresses[0]):
        host.kill()
    with Broker(path) as broker:
        assert consume(broker.queue("orders"), 3) == [("first", 2), ("xxxxx", 2), ("last", 2)]
