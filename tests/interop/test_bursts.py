"""A ready TMQ or PHPMQ consumer receives a whole burst, also on a queue that drops when full.

SSPQ and MMQP consumers request each message, so they are never ready for a burst.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from embedq import Broker
from embedq.net import pacing
from tests.interop.phpmq_client import PhpmqClient
from tests.interop.tmq_client import TmqClient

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
