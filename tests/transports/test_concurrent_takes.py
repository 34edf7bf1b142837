"""Concurrent requests each get a ready message, although their shared claim returns too few."""

import socket
import threading
from contextlib import ExitStack, closing, contextmanager

import pytest

from embedq import Broker
from embedq.broker.claims.large_bodies import LARGE_BODY_BYTES
from embedq.net.dispatch import Dispatcher
from embedq_transports.mmqp.requests import Poll, encode_request
from tests.conformance.transport_suite import dial
from tests.interop.mmqp_client import messages
from tests.interop.sspq_client import Whole
from tests.interop.tmq_client import TmqClient
from tests.polling import async_wait_until, wait_until
from tests.transports.zbus.clients import Ws

QUEUE = "scans/1"
#: More than two claims of a queue that has large bodies.
BODIES = [b"scan %d" % number for number in range(10)]


class MmqpTaker:
    url = "mmqp://127.0.0.1:0"

    def __init__(self, listener):
        self.client = dial(listener)

    def request(self):
        self.client.sendall(encode_request(Poll(QUEUE, 1)))
        self.client.shutdown(socket.SHUT_WR)

    def response(self):
        with self.client.makefile("rb") as stream:
            return b"".join(each.body.encode() for each in messages(stream.read()))


class SspqTaker:
    """RECEIVE subscribes, and the end of the client's output causes a take."""

    url = f"sspq://127.0.0.1:0?queue={QUEUE}"

    def __init__(self, listener):
        self.client = Whole(listener.address)

    def request(self):
        self.client.ask()
        self.client.socket.shutdown(socket.SHUT_WR)

    def response(self):
        try:
            return self.client.answer()
        except EOFError:
            return b""


class TmqTaker:
    url = "tmq://127.0.0.1:0"

    def __init__(self, listener):
        self.client = TmqClient(listener.address)
        self.client.accepted()
        assert self.client.update("scans", 1, queue_status="pull") == 200
        self.client.join("scans")

    def request(self):
        self.id = self.client.push("scans", 1, b"", wants_response=True)

    def response(self):
        return self.client.answer(self.id).body


class ZbusTaker:
    url = "zbus://127.0.0.1:0"

    def __init__(self, listener):
        self.client = Ws(listener)

    def request(self):
        self.client.send_command(cmd="take", mq=QUEUE, channel="default")

    def response(self):
        return b"".join(each["body"].encode() for each in self.client.next()["body"])


class DispatcherProbe:
    """Records the takes and claims of dispatchers, which start only once `started` is set."""

    def __init__(self, monkeypatch):
        self.started = threading.Event()
        self.takes, self.subscriptions = [], []
        #: The number of messages that each claim has returned.
        self.claims = []
        serve, claim = Dispatcher._serve, Dispatcher._settle_and_claim
        take, subscribe = Dispatcher.take, Dispatcher.subscribe

        async def serve_later(dispatcher):
            await async_wait_until(self.started.is_set)
            await serve(dispatcher)

        async def record_claim(dispatcher, pairs, limit, timeout, *rest):
            leases = await claim(dispatcher, pairs, limit, timeout, *rest)
            if limit:
                self.claims.append(len(leases))
                await self.after_claim(timeout)
            return leases

        def record_take(dispatcher, request):
            take(dispatcher, request)
            self.takes.append(request)

        def record_subscription(dispatcher, subscription):
            subscribe(dispatcher, subscription)
            self.subscriptions.append(subscription)

        monkeypatch.setattr(Dispatcher, "_serve", serve_later)
        monkeypatch.setattr(Dispatcher, "_settle_and_claim", record_claim)
        monkeypatch.setattr(Dispatcher, "take", record_take)
        monkeypatch.setattr(Dispatcher, "subscribe", record_subscription)

    async def after_claim(self, timeout):
        """A test replaces this method to delay the result of a claim."""


@pytest.fixture
def probe(monkeypatch):
    return DispatcherProbe(monkeypatch)


@pytest.fixture
def client(location, monkeypatch):
    """A client broker, whose claims the host limits as if all bodies were large."""
    monkeypatch.setattr("embedq.broker.claims.large_bodies._CLAIM_BYTES", 4)
    with Broker(location, durability="normal"), Broker(location, role="client") as client:
        client.queue(QUEUE).put(bytes(LARGE_BODY_BYTES + 1))
        client.queue(QUEUE).get().ack()
        yield client


def put(broker, bodies):
    # Without the limit, the unconfirmed message of an SSPQ client would go to the next one.
    broker.queue(QUEUE).put_many([each.decode() for each in bodies], max_attempts=1)


@contextmanager
def connected(broker, protocol, count):
    listener = broker.listen(protocol.url)
    with ExitStack() as stack:
        takers = []
        for _ in range(count):
            takers.append(protocol(listener))
            stack.enter_context(closing(takers[-1].client))
        yield takers


def take_together(broker, probe, protocol, count):
    """Queue `count` takes before the first claim, and return their bodies in request order."""
    with connected(broker, protocol, count) as takers:
        for number, taker in enumerate(takers, 1):
            taker.request()
            wait_until(lambda number=number: len(probe.takes) == number)
        probe.started.set()
        return [taker.response() for taker in takers]


@pytest.mark.parametrize("protocol", [MmqpTaker, SspqTaker, TmqTaker, ZbusTaker])
def test_takes_after_a_large_body_are_served_in_order(client, probe, protocol):
    put(client, BODIES)
    assert take_together(client, probe, protocol, len(BODIES) + 2) == [*BODIES, b"", b""]
    assert probe.claims[:4] == [4, 4, 2, 0]


@pytest.mark.broker(virtual_time=True)
def test_expired_messages_in_a_claim_leave_no_take_empty(broker, clock, probe):
    put(broker, BODIES[:1])
    broker.queue(QUEUE).put("expired", ttl=0.001)
    put(broker, BODIES[1:])
    clock.advance(0.002)
    assert take_together(broker, probe, MmqpTaker, 3) == BODIES[:3]


@pytest.mark.parametrize(("polls", "ready"), [(1, 3), (1, 1), (1, 0), (3, 0), (3, 3)])
def test_a_full_or_empty_claim_is_not_repeated(broker, probe, polls, ready):
    broker.queue(QUEUE).stats()  # creates the queue
    put(broker, BODIES[:ready])
    take_together(broker, probe, MmqpTaker, polls)
    broker.stop()
    assert probe.claims == [min(polls, ready)]


def test_takes_do_not_overtake_the_claim_for_their_subscriptions(client, probe):
    async def delay_second_claim(timeout):
        if len(probe.claims) == 2:
            await async_wait_until(lambda: len(probe.takes) == len(BODIES) - probe.claims[0])
            if timeout is None:  # takes run concurrently with a claim that may wait
                await async_wait_until(lambda: 0 in probe.claims)

    probe.after_claim = delay_second_claim
    put(client, BODIES)
    with connected(client, SspqTaker, len(BODIES)) as takers:
        for taker in takers:
            taker.client.ask()
        wait_until(lambda: len(probe.subscriptions) == len(takers))
        probe.started.set()
        wait_until(lambda: len(probe.claims) == 2)
        for taker in takers:
            taker.client.socket.shutdown(socket.SHUT_WR)
        assert sorted(taker.response() for taker in takers) == BODIES


def test_subscriptions_wait_after_one_empty_claim(broker, probe):
    put(broker, BODIES[:1])
    with connected(broker, SspqTaker, 2) as takers:
        for taker in takers:
            taker.client.ask()
        wait_until(lambda: len(probe.subscriptions) == 2)
        probe.started.set()
        wait_until(lambda: probe.subscriptions[0].dispatcher._claiming)
        assert probe.claims == [1, 0]
