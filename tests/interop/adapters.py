"""Adapters that give the Python API and each protocol's client a common test interface."""

from __future__ import annotations

import time
from typing import Any, ClassVar, NamedTuple

from embedq import Broker, Delivery
from tests.interop.mmqp_client import BAR, Mack, Poller, Refused, string
from tests.interop.phpmq_client import PhpmqClient
from tests.interop.sspq_client import Whole
from tests.interop.tmq_client import Frame, TmqClient
from tests.interop.zbus_client import ZbusClient
from tests.processes import TIMEOUT_S

#: The shared queue. TMQ addresses it by channel and content type.
CHANNEL, CONTENT = "q", 1
QUEUE = f"{CHANNEL}/{CONTENT}"


class Received(NamedTuple):
    """A received message. Fields that the protocol does not carry are None.

    `left` counts the remaining deliveries (255: unlimited), and `before` the earlier ones.
    """

    body: bytes
    id: str | None = None
    key: str | None = None
    left: int | None = None
    before: int | None = None


class Adapter:
    """A client whose calls wait up to `TIMEOUT_S` for a response, if the protocol has one."""

    #: The listener URL, or None for the Python API.
    url: ClassVar[str | None] = None
    #: Whether the protocol has explicit acknowledgements.
    acks: ClassVar[bool] = True
    #: Whether bodies must be UTF-8.
    is_text: ClassVar[bool] = False

    def __init__(self, broker: Broker, address: Any) -> None:
        """Connect to an address, or use the broker."""
        raise NotImplementedError

    def put(self, body: bytes) -> None:
        """Put a message. Raises Refused if the server rejects it."""
        raise NotImplementedError

    def take(self) -> Received:
        """Wait for a message and hold it, if the protocol can."""
        raise NotImplementedError

    def done(self) -> None:
        """Acknowledge the last message."""
        raise NotImplementedError

    def close(self) -> None:
        """Disconnect as the protocol's original clients do."""
        raise NotImplementedError


class Python(Adapter):
    """The Python API."""

    def __init__(self, broker: Broker, _address: Any) -> None:
        self.queue = broker.queue(QUEUE, bytes)
        self.held: Delivery | None = None

    def put(self, body: bytes) -> None:
        self.queue.put(body)

    def take(self) -> Received:
        self.held = held = self.queue.get(timeout=TIMEOUT_S)
        left = 255 if held.max_attempts is None else held.max_attempts - held.attempt
        return Received(held.body, held.id, held.ordering_key, left, held.attempt - 1)

    def done(self) -> None:
        assert self.held is not None
        self.held.ack()
        self.held = None

    def close(self) -> None:
        held, self.held = self.held, None
        if held is not None:
            held.release()


class SspqAdapter(Adapter):
    """SSPQ carries the body and the remaining attempts."""

    url = f"sspq://127.0.0.1:0?queue={QUEUE}"

    def __init__(self, _broker: Broker, address: Any) -> None:
        self.client = Whole(address, TIMEOUT_S)

    def put(self, body: bytes) -> None:
        self.client.send(body)

    def take(self) -> Received:
        body = self.client.receive()
        return Received(body, left=self.client.retries)

    def done(self) -> None:
        self.client.confirm()

    def close(self) -> None:
        self.client.close()


class PhpmqAdapter(Adapter):
    """PHPMQ carries the body and a message id."""

    url = "phpmq://127.0.0.1:0"

    def __init__(self, _broker: Broker, address: Any) -> None:
        self.client = PhpmqClient(address, timeout=TIMEOUT_S)
        self.held: bytes | None = None
        self.requested = False

    def put(self, body: bytes) -> None:
        self.client.publish(QUEUE.encode(), body)

    def take(self) -> Received:
        if not self.requested:
            self.client.consume(QUEUE.encode(), 1)
        self.requested = True
        message = self.client.receive()
        self.held = message.id
        return Received(message.content, message.id.decode())

    def done(self) -> None:
        assert self.held is not None
        self.client.ack(QUEUE.encode(), self.held)

    def close(self) -> None:
        self.client.close()


class MmqpAdapter(Adapter):
    """MMQP carries text, an id, a group and the receive count."""

    url = "mmqp://127.0.0.1:0"
    acks = False
    is_text = True

    def __init__(self, _broker: Broker, address: Any) -> None:
        self.sender = Mack(address)
        self.poller = Poller(address)

    def put(self, body: bytes) -> None:
        rest = string("main") + BAR + string(body) + b"\0"
        answer = self.sender.ask(self.sender.head(b"M", QUEUE) + rest)
        if answer:
            raise Refused(answer.decode().split("|", 3)[3])

    def take(self) -> Received:
        wait_until = time.monotonic() + TIMEOUT_S
        while time.monotonic() < wait_until:
            for found in self.poller.poll(QUEUE, 1):
                id = found.id.rstrip(b"\0").decode()
                return Received(found.body.encode(), id, found.group, before=found.receive_count)
        raise AssertionError("no message arrived")

    def done(self) -> None:
        """MMQP acknowledges automatically."""

    def close(self) -> None:
        """Each request uses its own connection."""


class TmqAdapter(Adapter):
    """TMQ carries an id and a priority. The server pushes one message at a time."""

    url = "tmq://127.0.0.1:0?acknowledge=1&deliveries=stored&window=1"

    def __init__(self, _broker: Broker, address: Any) -> None:
        self.client = TmqClient(address, timeout=TIMEOUT_S)
        self.client.accepted()
        self.held: Frame | None = None
        self.is_member = False

    def put(self, body: bytes) -> None:
        self.client.put(CHANNEL, CONTENT, body)

    def take(self) -> Received:
        if not self.is_member:
            assert self.client.join(CHANNEL) == 200
        self.is_member = True
        self.held = held = self.client.message()
        return Received(held.body, held.id.decode())

    def done(self) -> None:
        assert self.held is not None
        self.client.ack(self.held)

    def close(self) -> None:
        self.client.close()


class ZbusAdapter(Adapter):
    """zbus over WebSocket, with a window of one per requested message."""

    url = "zbus://127.0.0.1:0"
    acks = False

    def __init__(self, _broker: Broker, address: Any) -> None:
        self.client = ZbusClient(address, TIMEOUT_S)
        assert self.client.ask(cmd="create", mq=QUEUE, channel="default")["status"] == 200

    def put(self, body: bytes) -> None:
        answer = self.client.put(QUEUE, body)
        assert answer["status"] == 200, answer

    def take(self) -> Received:
        self.client.send_command(cmd="sub", mq=QUEUE, channel="default", window=1, ack=False)
        message = self.client.next()
        return Received(self.client.body(message), message["headers"]["id"])

    def done(self) -> None:
        """The server acknowledges automatically."""

    def close(self) -> None:
        self.client.close()


ADAPTERS: dict[str, type[Adapter]] = {
    "Python": Python,
    "SSPQ": SspqAdapter,
    "PHPMQ": PhpmqAdapter,
    "MMQP": MmqpAdapter,
    "TMQ": TmqAdapter,
    "zbus": ZbusAdapter,
}
