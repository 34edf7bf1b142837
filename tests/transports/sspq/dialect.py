"""SSPQ as a dialect of the conformance suite."""

from __future__ import annotations

from embedq.app.listeners import BrokerListener
from tests.conformance.transport_suite import Dialect
from tests.interop.sspq_client import SEND, Whole, packet


class SspqCaller(Whole):
    """Adapts the client to the suite's `Caller` interface."""

    def put(self, body: bytes) -> None:
        self.send(body)

    def ask(self, *, dead: bool = False) -> None:
        if not self.has_received:
            super().ask(dead=dead)

    def get(self) -> bytes:
        return self.receive()

    def settle(self) -> None:
        self.confirm()


class SspqDialect(Dialect):
    url = "sspq://127.0.0.1:0?queue=q"
    confirms = False
    fragment = packet(SEND, 3, b"hello")[:-3]

    def connect(self, listener: BrokerListener) -> SspqCaller:
        address = listener.address
        assert isinstance(address, tuple)
        return SspqCaller(address)
