"""TMQ as a dialect of the conformance suite."""

from __future__ import annotations

from embedq.app.listeners import BrokerListener
from embedq_transports.tmq import TMQ
from tests.conformance.transport_suite import Dialect
from tests.interop.tmq_client import DELIVERY, RESPONSE, Frame, TmqClient


class TmqCaller(TmqClient):
    last: Frame | None = None
    asked = False

    def put(self, body: bytes) -> None:  # type: ignore[override]
        id = self.push("q", 1, body, wants_delivery=True)
        kinds = (DELIVERY, RESPONSE)
        assert self._wait(lambda frame: frame.id == id and frame.kind in kinds).kind == DELIVERY

    def ask(self) -> None:
        if not self.asked:
            assert self.join("q") == 200
        self.asked = True

    def get(self) -> bytes:
        self.ask()
        self.last = self.message()
        return self.last.body

    def settle(self) -> None:
        assert self.last is not None
        self.ack(self.last)


class TmqDialect(Dialect):
    url = "tmq://127.0.0.1:0?acknowledge=1&deliveries=stored"
    options = {"transport": TMQ}  # noqa: RUF012
    queue = "q/1"
    # Its first header announces ids of 255 bytes, which are read before the frame is refused.
    garbage = b"\x00\xff" * 256
    fragment = Frame(0x11, 1, b"id", b"", b"q", b"body").bytes()[:-2]

    def connect(self, listener: BrokerListener) -> TmqCaller:
        caller = TmqCaller(listener.address)
        caller.accepted()
        return caller


class TmqWithoutIds(TmqDialect):
    def connect(self, listener):
        caller = super().connect(listener)
        caller.put = lambda body: caller.push("q", 1, body, id=b"")
        return caller
