"""Checks the section "Mixing protocols" of docs/listeners.md for every producer and consumer."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from embedq import Broker, Queue
from embedq.app.listeners import BrokerListener
from tests.interop.adapters import ADAPTERS, QUEUE, TIMEOUT_S, Adapter, Received
from tests.interop.mmqp_client import Reader, Refused
from tests.interop.phpmq_client import PhpmqClient
from tests.polling import wait_until

BODIES = {
    "text": "Grüße, ☃\r\n".encode(),
    "nothing": b"",
    "zeros and delimiters": b"\0\0|:\r\n\0MMQP|H01U\x19\0",
    "large": b"0123456789" * 7_000,
    "every byte": bytes(range(256)) + b"\0\xff\0" + bytes(reversed(range(256))),
}


@pytest.fixture(scope="module")
def broker() -> Iterator[Broker]:
    with Broker(":memory:") as broker:
        yield broker


@pytest.fixture(scope="module")
def listeners(broker: Broker) -> dict[str, BrokerListener]:
    return {name: broker.listen(each.url) for name, each in ADAPTERS.items() if each.url}


@pytest.fixture
def queue(broker: Broker, listeners: dict[str, BrokerListener]) -> Iterator[Queue[bytes]]:
    """The shared queue, left empty and without waiters after each test."""
    queue = broker.queue(QUEUE, bytes)
    queue.stats()
    yield queue
    wait_until(lambda: not any(each.stats.connections for each in listeners.values()))
    queue.purge()


@pytest.fixture
def connect(broker, listeners, queue) -> Iterator[Callable[[str], Adapter]]:
    with ExitStack() as stack:

        def connect(name: str) -> Adapter:
            at = listeners[name].address if name in listeners else None
            adapter = ADAPTERS[name](broker, at)
            stack.callback(adapter.close)
            return adapter

        yield connect


def is_text(body: bytes) -> bool:
    try:
        body.decode()
    except UnicodeDecodeError:
        return False
    return True


@pytest.mark.parametrize("body", BODIES.values(), ids=BODIES)
@pytest.mark.parametrize("consumer", ADAPTERS)
@pytest.mark.parametrize("producer", ADAPTERS)
def test_body_is_unchanged_between_protocols(connect, queue, producer, consumer, body):
    if "MMQP" in {producer, consumer} and not is_text(body):
        check_unsupported_body(connect, queue, producer, consumer, body)
        return
    putting, taking = connect(producer), connect(consumer)
    putting.put(body)
    taken = taking.take()
    assert taken.body == body
    if taking.acks:
        assert queue.stats().stored == 1
    taking.done()
    wait_until(lambda: queue.stats().stored == 0)


def check_unsupported_body(
    connect: Callable[[str], Adapter],
    queue: Queue[bytes],
    producer: str,
    consumer: str,
    body: bytes,
) -> None:
    """Check that a binary body is rejected, or stays queued for other consumers."""
    if ADAPTERS[producer].is_text:
        with pytest.raises(Refused, match="BAD_REQUEST"):
            connect(producer).put(body)
        assert queue.stats().stored == 0
        return
    connect(producer).put(body)
    wait_until(lambda: queue.stats().stored == 1)
    connect("Python").put(b"behind it")
    assert connect(consumer).take().body == b"behind it"
    with queue.get(timeout=TIMEOUT_S) as delivery:
        assert (delivery.body, delivery.attempt) == (body, 1)


# ------------------------------------------------------------------ message metadata


@pytest.mark.parametrize("consumer", ADAPTERS)
def test_every_consumer_receives_higher_priority_first(connect, queue, consumer):
    for priority in (0, 9, 5):
        queue.put(b"%d" % priority, priority=priority)
    taking = connect(consumer)
    got = []
    for _ in range(3):
        got.append(taking.take().body)
        taking.done()
    assert got == [b"9", b"5", b"0"]


#: What each consumer sees of a Python message with 5 attempts and an ordering key.
SEEN = {
    "Python": Received(b"x", "its id", "c-3", 4, 0),
    "SSPQ": Received(b"x", left=4),
    "PHPMQ": Received(b"x", "its id"),
    "MMQP": Received(b"x", "its id", "c-3", before=0),
    "TMQ": Received(b"x", "its id"),
    "zbus": Received(b"x", "its id"),
}


@pytest.mark.parametrize("consumer", ADAPTERS)
def test_consumer_receives_the_fields_of_its_protocol(connect, queue, consumer):
    receipt = queue.put(b"x", max_attempts=5, ordering_key="c-3", headers={"trace": "t-1"})
    taken = connect(consumer).take()
    if taken.id is not None:
        assert taken.id == receipt.id
        taken = taken._replace(id="its id")
    assert taken == SEEN[consumer]


#: The max_attempts and ordering key of each producer's messages.
PUT = {
    "Python": (5, None),
    "SSPQ": (5, None),
    "PHPMQ": (5, None),
    "MMQP": (5, None),
    "TMQ": (5, None),
    "zbus": (5, None),
}
#: Headers that each protocol adds.
ADDED_HEADERS = {
    "TMQ": {"wire-id", "tmq-source"},
    "zbus": {"wire-id", "zbus", "Content-Type"},
}


@pytest.mark.parametrize("producer", ADAPTERS)
def test_python_receives_the_fields_of_each_protocol(connect, queue, producer):
    connect(producer).put(b"x")
    with queue.get(timeout=TIMEOUT_S) as delivery:
        assert (delivery.max_attempts, delivery.ordering_key) == PUT[producer]
        assert (delivery.priority, delivery.attempt) == (0, 1)
        assert set(delivery.headers) == ADDED_HEADERS.get(producer, set())


@pytest.mark.parametrize("consumer", [name for name, each in ADAPTERS.items() if each.acks])
def test_fields_survive_delivery_over_a_protocol_that_lacks_them(connect, queue, consumer):
    put = queue.put(b"x", headers={"trace": "t-1"}, ordering_key="c-3", priority=7, max_attempts=9)
    taking = connect(consumer)
    assert taking.take().body == b"x"
    taking.close()
    with queue.get(timeout=TIMEOUT_S) as delivery:
        assert delivery.id == put.id
        assert dict(delivery.headers) == {"trace": "t-1"}
        assert (delivery.ordering_key, delivery.priority) == ("c-3", 7)
        assert delivery.max_attempts == 9
        # Only an SSPQ disconnect costs an attempt.
        assert delivery.attempt == (2 if consumer == "SSPQ" else 1)


def test_mmqp_group_is_the_ordering_key(connect, queue, listeners):
    assert connect("MMQP").sender.send(QUEUE, "x", "c-3") == ""
    with queue.get(timeout=TIMEOUT_S) as delivery:
        assert delivery.ordering_key == "c-3"
    queue.put(b"of another", ordering_key="c-4")
    queue.put(b"mine", ordering_key="c-3")
    (found,) = Reader(listeners["MMQP"].address).poll(QUEUE, "c-3")
    assert (found.body, found.group) == ("mine", "c-3")


def test_python_ttl_reaches_phpmq_clients_that_support_it(queue, listeners):
    queue.put(b"x", ttl="1h")
    client = PhpmqClient(listeners["PHPMQ"].address, speaks_ttl=True)
    client.publish(b"other", b"", 0)  # Shows the server that this client supports TTLs.
    client.consume(QUEUE.encode(), 1)
    message = client.receive()
    client.close()
    assert message.ttl is not None
    assert 3_000 < message.ttl <= 3_600
