"""Byte-level tests of the pull and acknowledgement forms of specific Twino versions."""

import pytest

from tests.interop.tmq_client import CHANNEL, DELIVERY, Frame
from tests.polling import wait_until

# The producer is c1, the consumer c2, and the queue is 300 (2c 01) in channel ch-1.
PUSH = ("1150 020204 2c01 03", b"m1 c1 ch-1 one")
PULL = ("1190 020204 2c01 00", b"g1 c2 ch-1")
FORWARDED_ACK = ("930f 020204 2c01 00", b"m1 c2 ch-1")

pytestmark = pytest.mark.queue("ch-1/300", max_attempts=3)


def encode(header, fields):
    return bytes.fromhex(header) + fields.replace(b" ", b"")


def send(client, *frame):
    client.socket.sendall(encode(*frame))


def expect(client, *frame):
    assert client.receive().bytes() == encode(*frame)


def assert_no_more(client):
    """Complete a round trip, which also waits for the client's pushes to be stored."""
    assert client.leave("missing") == 404
    assert not client.inbox


@pytest.fixture
def start(connect, queue):
    """Return a function that connects a producer and a consumer, and pushes one message."""

    def start(**options):
        producer, consumer = connect("c1", **options), connect("c2", **options)
        assert consumer.join("ch-1") == 200
        send(producer, *PUSH)
        assert producer.leave("missing") == 404
        return producer, consumer

    return start


def test_2_1_2_pull_receives_a_channel_frame_with_the_message_id(start, queue):
    _, consumer = start(status="pull", pull="channel")
    send(consumer, *PULL)
    expect(consumer, "910f 020204 2c01 03", b"m1 c1 ch-1 one")
    wait_until(lambda: queue.stats().stored == 0)


def test_2_1_2_pull_from_an_empty_queue_gets_no_frame(start, queue):
    _, consumer = start(status="pull", pull="channel")
    consumer.socket.sendall(encode(*PULL) * 2)
    assert consumer.receive().body == b"one"
    queue.put(b"two")
    send(consumer, *PULL)
    assert consumer.receive().body == b"two"


def test_2_1_2_acks_a_pulled_message_with_the_message_id(start, queue):
    producer, consumer = start(status="pull", pull="channel", acknowledge=True)
    send(consumer, *PULL)
    expect(consumer, "914f 020204 2c01 03", b"m1 c1 ch-1 one")
    send(consumer, "9310 020204 2c01 00", b"m1 c2 ch-1")
    expect(producer, *FORWARDED_ACK)
    assert queue.stats().stored == 0


def test_2_1_2_response_to_a_pulled_message_reaches_the_producer(connect, queue):
    producer, consumer = (connect(id, status="pull", pull="channel") for id in ("c1", "c2"))
    consumer.join("ch-1")
    id = producer.push("ch-1", 300, b"ping", wants_response=True)
    assert_no_more(producer)
    send(consumer, *PULL)
    consumer.respond(consumer.message(), 7, b"pong")
    assert producer.answer(id).body == b"pong"


def test_big_endian_client_always_receives_the_channel_form(connect, queue):
    queue.put(b"one")
    consumer = connect("c2", {"old": True}, status="pull")
    consumer.join("ch-1")
    send(consumer, "1190 020204 012c 00", b"g1 c2 ch-1")
    frame = consumer.receive()
    assert (frame.kind, frame.body) == (CHANNEL, b"one")


@pytest.mark.parametrize("first_byte", ["93", "d3"], ids=["without PR", "with PR"])
def test_2_8_5_acks_a_pulled_message_to_the_producer(start, queue, first_byte):
    producer, consumer = start(status="pull", acknowledge=True)
    send(consumer, *PULL)
    expect(consumer, "944f 020204 2c01 03", b"g1 c1 ch-1 one")
    send(consumer, f"{first_byte}10 020202 2c01 00", b"g1 c2 c1")
    expect(producer, *FORWARDED_ACK)
    assert_no_more(producer)
    assert (queue.stats().stored, queue.stats().dead) == (0, 0)


@pytest.mark.parametrize("producer_is", ["hidden", "disconnected", "python"])
def test_pulled_message_is_settled_without_a_reachable_target(start, queue, producer_is):
    producer, consumer = start(status="pull", acknowledge=True, hide_names=producer_is == "hidden")
    if producer_is == "disconnected":
        send(producer, "0810 000000 0000 00", b"")
        assert producer.is_closed()
    elif producer_is == "python":
        queue.purge()
        queue.put(b"one")
    pulled = consumer.pull("ch-1", 300)
    consumer.send(Frame(DELIVERY, 300, pulled.id, b"c2", pulled.source, urgent=True))
    wait_until(lambda: queue.stats().stored == 0)
    assert queue.stats().dead == 0


def test_other_client_cannot_ack_a_pulled_message(start, connect, queue):
    producer, consumer = start(status="pull", acknowledge=True)
    send(consumer, *PULL)
    consumer.receive()
    send(connect("c3", status="pull", acknowledge=True), "d310 020202 2c01 00", b"g1 c3 c1")
    assert producer.receive().id == b"g1"  # Relayed like the ack of a direct message.
    assert queue.stats().stored == 1


@pytest.mark.parametrize("reason", [b"FAILED", b"TIMEOUT"])
@pytest.mark.parametrize("status", ["push", "roundrobin", "pull"])
def test_2_8_5_nack_retries_then_dead_letters(start, queue, status, reason):
    producer, consumer = start(status=status, acknowledge=True)
    for attempt in range(3):
        if status == "pull":
            wait_until(lambda: not any(group.leased for group in queue.stats().groups))
            send(consumer, *PULL)
        frame = consumer.receive()
        assert (frame.body, frame.first) == (b"one", attempt == 0)
        if status == "pull":
            send(consumer, f"d310 020202 2c01 {len(reason):02x}", b"g1 c2 c1" + reason)
        else:
            send(consumer, f"9310 020204 2c01 {len(reason):02x}", b"m1 c2 ch-1" + reason)
    wait_until(lambda: queue.stats().dead == 1)
    letter = queue.dead.show(queue.dead.list()[0].id)
    assert (letter.body, letter.reason) == (b"one", "max_attempts")
    assert [reason.decode() in each.error.message for each in letter.attempts] == [True] * 3
    assert_no_more(producer)


def test_ack_after_a_nack_confirms_the_push(start):
    producer, consumer = start(acknowledge=True)
    consumer.ack(consumer.message(), body=b"FAILED")
    consumer.ack(consumer.message(), first=True)
    expect(producer, *FORWARDED_ACK)


@pytest.mark.parametrize("other_member", ["acks", "nacks", "disconnects", "times out"])
def test_nack_of_one_copy_waits_for_the_other_members(connect, listen, queue, clock, other_member):
    one, other = (connect(id, acknowledge=True) for id in ("c2", "c3"))
    assert one.join("ch-1") == other.join("ch-1") == 200
    queue.put(b"one")
    one.ack(one.message(), body=b"FAILED")
    assert_no_more(one)
    copy = other.message()
    if other_member == "acks":
        other.ack(copy)
        wait_until(lambda: queue.stats().stored == 0)
        return
    if other_member == "nacks":
        other.ack(copy, body=b"FAILED")
    elif other_member == "disconnects":
        other.close()
    else:
        clock.advance(16)
        listen(acknowledge=True).check_timeouts()
    assert one.message().body == b"one"
    one.close()
    other.close()
    held = []
    wait_until(lambda: held.extend(queue.get_many(1)) or held)
    assert held[0].attempt == 2


def test_nack_of_a_direct_message_is_relayed_unchanged(connect):
    sender, recipient = connect("c1"), connect("c2")
    send(recipient, "5310 020202 3700 06", b"m8 c2 c1 FAILED")
    expect(sender, "530f 020202 3700 06", b"m8 c2 c1 FAILED")
