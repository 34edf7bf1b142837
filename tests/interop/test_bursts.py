"""A prompt consumer receives a whole burst, also on a queue that drops when full."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from embedq import Broker
from embedq.net import pacing
from tests.interop.mmqp_client import Poller
from tests.interop.phpmq_client import PhpmqClient
from tests.interop.sspq_client import SEND, Sspq, packet
from tests.interop.tmq_client import TmqClient
from tests.polling import wait_until

pytestmark = pytest.mark.slow

BODIES = [b"%d" % number for number in range(2000)]


@pytest.fixture(
    params=[{}, {"max_length": 200, "when_full": "drop_oldest"}], ids=["plain", "lossy"]
)
def broker(path, request, monkeypatch):
    monkeypatch.setattr(pacing, "MAX_WAIT_S", 120)
    with Broker(path, durability="normal") as broker:
        broker.queue("q/1", **request.param)
        yield broker


@pytest.mark.parametrize("status", ["push", "route", "roundrobin"])
def test_tmq_member_receives_every_push(broker, status):
    address = broker.listen(f"tmq://127.0.0.1:0?status={status}").address
    with (
        closing(TmqClient(address, "member", timeout=60)) as member,
        closing(TmqClient(address, "producer", timeout=60)) as producer,
        ThreadPoolExecutor(1) as pool,
    ):
        assert member.join("q") == 200
        burst = b"".join(producer.push_frame("q", 1, body).bytes() for body in BODIES)
        pool.submit(producer.socket.sendall, burst)
        for body in BODIES:
            assert member.message().body == body


def test_phpmq_consumer_receives_every_message(broker):
    address = broker.listen("phpmq://127.0.0.1:0").address
    with (
        closing(PhpmqClient(address, timeout=60)) as consumer,
        closing(PhpmqClient(address, timeout=60)) as producer,
        ThreadPoolExecutor(1) as pool,
    ):

        def receive():
            message = consumer.receive(allow_split=True)
            consumer.ack(b"q/1", message.id)
            return message.content

        consumer.consume(b"q/1", len(BODIES))
        producer.publish(b"q/1", b"ready")
        assert receive() == b"ready"
        pool.submit(lambda: [producer.publish(b"q/1", body) for body in BODIES])
        for body in BODIES:
            assert receive() == body


def sspq_consumer(broker, stack):
    address = broker.listen("sspq://127.0.0.1:0?queue=q/1").address
    client = stack.enter_context(closing(Sspq(address, timeout=60)))

    def receive():
        body = client.receive()
        client.confirm()
        return [body]

    return receive


def phpmq_consumer(broker, stack):
    address = broker.listen("phpmq://127.0.0.1:0").address
    client = stack.enter_context(closing(PhpmqClient(address, timeout=60)))
    client.consume(b"q/1", 1)

    def receive():
        message = client.receive(allow_split=True)
        client.ack(b"q/1", message.id)
        return [message.content]

    return receive


def tmq_consumer(broker, stack):
    address = broker.listen("tmq://127.0.0.1:0?status=pull").address
    client = stack.enter_context(closing(TmqClient(address, "member", timeout=60)))
    assert client.join("q") == 200
    return lambda: [body] if (body := client.pull("q", 1).body) else []


def mmqp_consumer(broker, stack):
    client = Poller(broker.listen("mmqp://127.0.0.1:0").address, timeout=60)
    return lambda: [each.body.encode() for each in client.poll("q/1", 5)]


@pytest.mark.parametrize("broker", [{"max_length": 20, "when_full": "drop_oldest"}], indirect=True)
@pytest.mark.parametrize("connect", [sspq_consumer, phpmq_consumer, tmq_consumer, mmqp_consumer])
def test_consumer_that_requests_few_messages_at_a_time_receives_all(broker, connect):
    address = broker.listen("sspq://127.0.0.1:0?queue=q/1").address
    with ExitStack() as stack, closing(Sspq(address)) as producer:
        receive = connect(broker, stack)
        producer.send(b"ready")
        assert wait_until(receive) == [b"ready"]
        producer.socket.sendall(b"".join(packet(SEND, 3, body) for body in BODIES[:200]))
        received = []
        while BODIES[199] not in received:
            received += wait_until(receive)
    assert received == BODIES[:200]
