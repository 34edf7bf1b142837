"""Routing and settlement of acknowledgements, Responses and direct messages."""

from __future__ import annotations

import pytest

from tests.interop.tmq_client import DELIVERY, RESPONSE, Frame, TmqClient
from tests.polling import wait_until

OK, NOT_FOUND, UNAUTHORIZED, BUSY = 200, 404, 401, 503


def sync(client: TmqClient) -> TmqClient:
    assert client.command(602, "no such channel") == NOT_FOUND
    return client


def test_server_acks_a_push_once_it_is_stored(orders, connect):
    client = connect("p")
    id = client.push("orders", 1, b"x", wants_delivery=True)
    assert client.delivery(id) == Frame(DELIVERY, 1, id, b"", b"orders", first=True)
    assert orders.stats().stored == 1
    client.push("orders", 1, b"y")
    sync(client)
    assert not client.inbox


def test_first_consumer_ack_is_forwarded_to_the_producer(orders, connect):
    producer, first, second = (connect(name, acknowledge=True) for name in "pcd")
    first.join("orders")
    second.join("orders")
    id = producer.push("orders", 1, b"x", wants_delivery=True)
    first.message()
    second.ack(second.message())
    assert producer.delivery(id) == Frame(DELIVERY, 1, id, b"d", b"orders", ttl=15)
    sync(first).ack(Frame(0x11, 1, id, b"p", b"orders"))
    sync(first)
    sync(producer)
    assert not producer.inbox
    wait_until(lambda: orders.stats().stored == 0)


@pytest.mark.parametrize("policy", ["never", "stored", "acknowledged"])
def test_deliveries_option_selects_the_producer_ack(orders, connect, policy):
    options = {"acknowledge": True, "deliveries": policy}
    producer, consumer = connect("p", **options), connect("c", **options)
    consumer.join("orders")
    id = producer.push("orders", 1, b"x", wants_delivery=True)
    if policy == "stored":
        assert producer.delivery(id).source == b""
    consumer.ack(consumer.message())
    if policy == "acknowledged":
        assert producer.delivery(id).source == b"c"
    wait_until(lambda: orders.stats().stored == 0)
    sync(producer)
    assert not producer.inbox


def test_forwarded_ack_hides_the_consumer_name(connect):
    producer, consumer = connect("p", acknowledge=True), connect("c", acknowledge=True)
    producer.create("ch", 1, hide_client_names=True)
    consumer.join("ch")
    id = producer.push("ch", 1, b"x")
    consumer.ack(consumer.message())
    assert producer.delivery(id).source == b""


def test_ack_reaches_a_reconnected_producer(orders, connect, listen):
    producer, consumer = connect("p", acknowledge=True), connect("c", acknowledge=True)
    consumer.join("orders")
    id = producer.push("orders", 1, b"x")
    message = consumer.message()
    producer.close()
    wait_until(lambda: listen(acknowledge=True).stats.connections == 1)
    again = connect("p", acknowledge=True)
    consumer.ack(message)
    assert again.delivery(id).source == b"c"


def test_unacked_message_stays_leased(orders, connect):
    consumer = connect("c", acknowledge=True)
    consumer.join("orders")
    orders.put(b"x")
    message = consumer.message()
    for wrong in (
        Frame(DELIVERY, 2, message.id, b"c", b"orders"),
        Frame(DELIVERY, 1, b"other", b"c", b"orders"),
        Frame(DELIVERY, 1, message.id, b"c", b"elsewhere"),
    ):
        consumer.send(wrong)
    sync(consumer)
    assert orders.stats().stored == 1
    consumer.ack(message)
    wait_until(lambda: orders.stats().stored == 0)


def test_messages_with_the_same_id_are_acknowledged_one_by_one(orders, connect):
    consumer = connect("c", acknowledge=True)
    consumer.join("orders")
    for body in (b"a", b"b"):
        consumer.push("orders", 1, body, id=b"same")
    messages = [consumer.message() for _ in range(2)]
    consumer.ack(messages[0])
    wait_until(lambda: orders.stats().stored == 1)
    assert [each.body for each in orders.peek(9)] == [b"b"]
    consumer.ack(messages[1])
    wait_until(lambda: orders.stats().stored == 0)


@pytest.mark.slow
def test_message_is_released_when_its_last_holder_disconnects(orders, connect):
    first, second, third = (connect(name, acknowledge=True) for name in "cde")
    first.join("orders")
    second.join("orders")
    orders.put(b"x")
    first.message()
    second.message()
    first.close()
    third.join("orders")
    sync(third)
    assert not third.inbox
    second.close()
    assert third.message().body == b"x"


def test_pulled_message_is_acked_with_the_pull_id(connect, broker):
    client = connect("c")
    client.create("jobs", 1, queue_status="pull", request_acknowledge=True)
    client.join("jobs")
    client.push("jobs", 1, b"x")
    got = client.pull("jobs", 1)
    assert got.wants_delivery
    client.send(Frame(DELIVERY, 1, got.id, b"c", b"jobs"))
    wait_until(lambda: broker.queue("jobs/1").stats().stored == 0)


def test_ack_of_a_pulled_message_is_forwarded_with_the_producer_id(connect):
    client, producer = connect("c"), connect("p")
    client.create("jobs", 1, queue_status="pull", request_acknowledge=True)
    client.join("jobs")
    id = producer.push("jobs", 1, b"x", wants_delivery=True)
    sync(producer)
    got = client.pull("jobs", 1)
    client.send(Frame(DELIVERY, 1, got.id, b"c", b"jobs"))
    assert producer.delivery(id).source == b"c"


def test_wait_for_acknowledge_delivers_one_message_at_a_time(connect):
    client = connect("c")
    client.create("ch", 1, request_acknowledge=True, wait_for_acknowledge=True)
    client.join("ch")
    for body in (b"a", b"b"):
        client.push("ch", 1, body)
    first = client.message()
    sync(client)
    assert [each.kind for each in client.inbox] == []
    client.ack(first)
    assert client.message().body == b"b"


def test_ack_timeouts_use_the_attempts_of_the_queue(orders, connect, clock, listen):
    client = connect("c7", acknowledge=True)
    client.join("orders")
    orders.put(b"x")
    for _ in range(5):
        assert client.message().body == b"x"
        clock.advance(16)
        listen(acknowledge=True).check_timeouts()
    wait_until(lambda: orders.stats().dead == 1)
    (letter,) = orders.dead.list()
    assert letter.attempts[-1].error.message.endswith("(c7): no Delivery within 15 seconds")


def test_ack_timeout_without_redeliveries_dead_letters_the_message(orders, connect, clock, listen):
    client = connect("c7", acknowledge=True, redeliveries=0)
    client.join("orders")
    orders.put(b"x")
    message = client.message()
    clock.advance(16)
    listen(acknowledge=True, redeliveries=0).check_timeouts()
    wait_until(lambda: orders.stats().dead == 1)
    (letter,) = orders.dead.list()
    port = client.socket.getsockname()[1]
    assert letter.detail == f"tmq 127.0.0.1:{port} (c7): no Delivery within 15 seconds"
    client.ack(message)  # too late
    sync(client)
    assert orders.stats().dead == 1


def test_redeliveries_option_retries_after_an_ack_timeout(orders, connect, clock, listen):
    options = {"acknowledge": True, "redeliveries": 1, "ack_timeout": "3s"}
    client = connect("c", **options)
    client.join("orders")
    orders.put(b"x")
    assert client.message().first
    clock.advance(4)
    listen(**options).check_timeouts()
    again = client.message()
    assert (again.body, again.first) == (b"x", False)
    clock.advance(4)
    listen(**options).check_timeouts()
    wait_until(lambda: orders.stats().dead == 1)


def test_first_channel_response_is_forwarded_to_the_producer(orders, connect):
    producer, first, second = connect("p"), connect("c"), connect("d")
    first.join("orders")
    second.join("orders")
    id = producer.push("orders", 1, b"ask", wants_response=True)
    for consumer in (first, second):
        got = consumer.message()
        assert got.wants_response
        consumer.respond(got, 777, b"by " + consumer.id)
    answer = producer.answer(id)
    assert answer.content == 777
    assert answer.body in {b"by c", b"by d"}
    sync(first)
    sync(second)
    sync(producer)
    assert not producer.inbox


def test_late_response_is_dropped(orders, connect, clock, listen):
    client, other = connect("c"), connect("d")
    client.join("orders")
    id = client.push("orders", 1, b"ask", wants_response=True)
    got = client.message()
    other.send(Frame(RESPONSE, 5, id, b"d", b"orders"))  # Not a member.
    sync(other)
    clock.advance(31)
    client.respond(got, 777, b"late")
    sync(client)
    assert not client.inbox
    assert listen().stats.counts["dropped response"] == 2


def test_direct_messages_responses_and_acks_are_relayed(connect):
    one, other = connect("c1"), connect("c2", {"old": True})
    id = one.send_direct("c2", 55, b"ask", wants_response=True, wants_delivery=True, urgent=True)
    got = other.receive()
    assert got == Frame(0x12, 55, id, b"c1", b"c2", b"ask", False, True, True, True, ttl=15)
    other.ack(got)
    assert one.delivery(id).source == b"c2"
    other.respond(got, 777, b"pong!")
    answer = one.answer(id)
    assert (answer.content, answer.body, answer.ttl) == (777, b"pong!", 15)


def test_priority_flag_selects_client_or_channel_for_an_ambiguous_ack(orders, connect):
    orders_client, consumer = connect("orders", acknowledge=True), connect("c", acknowledge=True)
    consumer.join("orders")
    orders.put(b"x")
    message = consumer.message()
    consumer.ack(message, urgent=True)
    assert orders_client.receive().kind == DELIVERY
    assert orders.stats().stored == 1
    consumer.ack(message)
    wait_until(lambda: orders.stats().stored == 0)


def test_unknown_recipient_is_404(connect):
    client = connect("c")
    answer = client.answer(client.send_direct("nobody", 5, b"x"))
    assert (answer.content, answer.target) == (NOT_FOUND, b"c")
    client.send_direct("@name:nobody", 5, b"x")
    client.send_direct("", 5, b"x")
    sync(client)
    assert not client.inbox
    id = client.send_direct("@type:none", 5, b"x", wants_response=True)
    assert client.answer(id).content == NOT_FOUND


def test_name_and_type_targets_select_all_matches_or_the_first(connect):
    bob = {"hello": {"Client-Name": "bob", "Client-Type": "app"}}
    app = {"hello": {"Client-Type": "app"}}
    clients = [connect("c1", bob), connect("c2", bob), connect("c3", app)]
    sender = connect("s")
    sender.send_direct("@name:bob", 1, b"bobs")
    sender.send_direct("@type:app", 2, b"apps")
    sender.send_direct("@type:app", 3, b"one", first=True)
    expected = [[1, 2, 3], [1, 2], [2]]
    for client, contents in zip(clients, expected, strict=True):
        assert [client.receive().content for _ in contents] == contents
    for client in clients:
        sync(client)
        assert not client.inbox


def test_a_frame_on_its_last_hop_is_not_relayed(connect, listen):
    one, other = connect("c1"), connect("c2")
    one.send_direct("c2", 5, b"x", ttl=1)
    sync(one)
    sync(other)
    assert not other.inbox
    assert listen().stats.counts["dropped ttl"] == 1


def test_slow_client_gets_no_more_direct_messages(connect, listen):
    sender, stalled = connect("s"), connect("deaf")
    answers = []
    for _ in range(400):  # 25 MB, more than any socket buffer.
        id = sender.send_direct("deaf", 1, bytes(65_536), wants_response=True)
        if sender.command(602, "x") and sender.inbox:
            answers.append(sender.answer(id).content)
            break
    assert answers == [BUSY]
    assert listen().stats.counts["dropped slow"] == 1
    stalled.close()
