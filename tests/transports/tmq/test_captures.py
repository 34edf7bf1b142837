"""Replays captured Twino sessions through the codec in both byte orders."""

import pytest

from embedq_transports.tmq import answers, requests
from embedq_transports.tmq.frames import PREAMBLE, Content, Frame, Kind, Order
from embedq_transports.tmq.payloads import Command, read_command
from embedq_transports.tmq.wire import ClientWire, Greeted, LoggedIn, Received, ServerWire


class CodecPair:
    """A connected client and server codec that checks the bytes in both directions."""

    def __init__(self, name: bytes, order: Order) -> None:
        self.name, self.order = name, order
        self.client, self.server = ClientWire(order=order), ServerWire()
        hello = requests.hello((("Client-Id", name.decode()),), message_id=b"mid1", source=name)
        greeted, login = self.server.feed(PREAMBLE + self.client.encode(hello))
        assert isinstance(greeted, Greeted)
        assert isinstance(login, LoggedIn)
        assert login.client_id == name
        assert self.client.feed(PREAMBLE) == [Greeted()]

    def swapped(self, text: str) -> bytes:
        """Convert a little-endian capture to this client's byte order."""
        head, _, rest = text.partition(" ")
        data = bytearray.fromhex(head)
        if self.order == "big":
            data[5:7] = data[5:7][::-1]
        return bytes(data) + rest.encode()

    def sends(self, frame: Frame, text: str) -> Frame:
        data = self.client.encode(frame)
        assert data == self.swapped(text)
        (event,) = self.server.feed(data)
        assert isinstance(event, Received)
        return answers.normalize(event.frame, self.name)

    def receives(self, frame: Frame | None, text: str) -> Frame:
        assert frame is not None
        data = self.server.encode(frame)
        assert data == self.swapped(text)
        (event,) = self.client.feed(data)
        assert isinstance(event, Received)
        return event.frame


@pytest.mark.parametrize(("one", "other"), [
    ("little", "little"), ("big", "big"), ("little", "big"), ("big", "little"),
])  # fmt: skip
def test_captured_session_in_each_byte_order(one, other):
    producer, consumer = CodecPair(b"cli-a", one), CodecPair(b"cli-b", other)
    producer.receives(answers.accepted(b"cli-a", b"srvmid1"), "9010070005ca0000 srvmid1cli-a")
    join = consumer.sends(
        requests.command(Content.JOIN, b"ch-1", message_id=b"mid2", source=b"cli-b"),
        "1090040504590200 mid2cli-bch-1",
    )
    assert read_command(join) == Command(Content.JOIN, b"ch-1")
    consumer.receives(answers.status_for(join, Content.OK), "9410040005c80000 mid2cli-b")

    push = producer.sends(
        requests.push(b"ch-1", 101, b"hello", message_id=b"mid5", source=b"cli-a"),
        "1110040504650005 mid5cli-ach-1hello",
    )
    message = consumer.receives(
        answers.delivered(push, first_acquirer=True, acknowledge=True),
        "914f040504650005 mid5cli-ach-1hello",
    )
    done = consumer.sends(requests.delivery(message, b"cli-b"), "9310040504650000 mid5cli-bch-1")
    producer.receives(answers.relayed(done), "930f040504650000 mid5cli-bch-1")

    asked = producer.sends(
        requests.peer(b"cli-b", 55, b"ask", message_id=b"mid10", source=b"cli-a", response=True),
        "1290050505370003 mid10cli-acli-bask",
    )
    observed = consumer.receives(answers.relayed(asked), "128f050505370003 mid10cli-acli-bask")
    answer = consumer.sends(
        requests.response(observed, 777, b"pong!", source=b"cli-b"),
        "1410050505090305 mid10cli-bcli-apong!",
    )
    last = producer.receives(answers.relayed(answer), "140f050505090305 mid10cli-bcli-apong!")
    assert (last.kind, last.payload) == (Kind.RESPONSE, b"pong!")
