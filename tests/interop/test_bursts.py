"""A prompt consumer receives a whole burst, also on a queue that drops when full."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial

import pytest

from embedq import Broker
from embedq.broker.engine import Engine
from embedq.net import pacing
from embedq.net.queues import QueueResolver
from tests.interop.mmqp_client import Poller
from tests.interop.phpmq_client import PhpmqClient
from tests.interop.sspq_client import SEND, Sspq, packet
from tests.interop.tmq_client import TmqClient
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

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


def tmq_member(broker, stack, status="push", group="default"):
    address = broker.listen(f"tmq://127.0.0.1:0?status={status}&group={group}").address
    client = stack.enter_context(closing(TmqClient(address, "member", timeout=60)))
    assert client.join("q") == 200
    return lambda: [client.message().body]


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
        assert receive_until(receive, BODIES[199]) == BODIES[:200]


SMALL = {"max_length": 10, "when_full": "drop_oldest"}
SHORT_BURST = BODIES[:30]


class Gate:
    """Blocks the threads that call `wait` until `opened` is set."""

    def __init__(self):
        self.reached, self.opened = threading.Event(), threading.Event()

    def wait(self):
        self.reached.set()
        assert self.opened.wait(TIMEOUT_S)


@pytest.fixture
def lookups(broker, monkeypatch):
    """Gates that block the lookups of two groups, by group name."""
    gates, look_up = {"default": Gate(), "second": Gate()}, QueueResolver._look_up

    def gated(self, key):
        if key[1] in gates:
            gates[key[1]].wait()
        return look_up(self, key)

    monkeypatch.setattr(QueueResolver, "_look_up", gated)
    yield gates
    for gate in gates.values():
        gate.opened.set()


@pytest.fixture
def publish(broker):
    """A function that returns once the listener has passed the bodies on to be stored."""
    address = broker.listen("tmq://127.0.0.1:0?create=true").address
    with closing(TmqClient(address, "producer")) as producer:
        producer.put("q", 1, b"caches the queue")
        broker.queue("q/1").purge()

        def publish(bodies):
            for body in bodies:
                producer.push("q", 1, body)
            producer.put("other", 1, b"is not delayed")

        yield publish


def receive_until(receive, last):
    received = []
    while last not in received:
        received += wait_until(receive)
    return received


def receive_burst(broker, connect, publish, gate):
    """Publish a burst while `gate` blocks a consumer's first request. Return what it receives."""
    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        received = pool.submit(receive_until, connect(broker, stack), SHORT_BURST[-1])
        assert gate.reached.wait(TIMEOUT_S)
        publish(SHORT_BURST)
        gate.opened.set()
        return received.result()


@pytest.mark.parametrize("broker", [SMALL, {}], ids=["lossy", "later group"], indirect=True)
@pytest.mark.parametrize(
    "connect",
    [
        *(
            pytest.param(partial(tmq_member, status=status), id=status)
            for status in ("push", "route", "roundrobin")
        ),
        tmq_consumer,
        sspq_consumer,
        phpmq_consumer,
        mmqp_consumer,
    ],
)
def test_burst_waits_for_the_group_lookup_of_an_earlier_consumer(
    broker, lookups, publish, connect
):
    queue = broker.queue("q/1")

    def publish_and_consume(bodies):
        publish(bodies)
        if queue.policy.max_length is None:
            # A group that is created later would miss the messages that this one has settled.
            queue.get_many(len(bodies), group="first", auto_ack=True)

    assert receive_burst(broker, connect, publish_and_consume, lookups["default"]) == SHORT_BURST


@pytest.mark.parametrize("broker", [SMALL], indirect=True)
@pytest.mark.parametrize("connect", [tmq_consumer, mmqp_consumer])
def test_burst_is_paced_for_an_unanswered_first_poll(broker, publish, connect, monkeypatch):
    gate, claim = Gate(), Engine.asettle_and_claim

    async def gated(*args, **kwargs):
        await asyncio.to_thread(gate.wait)
        return await claim(*args, **kwargs)

    monkeypatch.setattr(Engine, "asettle_and_claim", gated)
    assert receive_burst(broker, connect, publish, gate) == SHORT_BURST


@pytest.mark.parametrize("broker", [SMALL, {}], ids=["lossy", "plain"], indirect=True)
def test_put_waits_for_earlier_group_lookups_only(broker, lookups, publish):
    with ExitStack() as stack:
        first = tmq_member(broker, stack)
        publish([b"early"])
        second = tmq_member(broker, stack, group="second")
        publish([b"late"])
        lookups["default"].opened.set()
        assert first() == [b"early"]
        publish([])
        # The ack follows the delivery, and a new group receives every unsettled message.
        wait_until(lambda: broker.queue("q/1").stats().length == 0)
        lookups["second"].opened.set()
        assert first() == second() == [b"late"]
