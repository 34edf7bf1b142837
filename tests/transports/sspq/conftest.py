"""An in-memory broker with an SSPQ listener and clients."""

from __future__ import annotations

import pytest

from embedq.app.listeners import BrokerListener
from tests.interop.sspq_client import Sspq
from tests.transports.sspq.disconnects import URL


@pytest.fixture
def orders(broker):
    return broker.queue("orders", bytes)


@pytest.fixture
def listener(broker) -> BrokerListener:
    return broker.listen(URL)


@pytest.fixture
def connect(request):
    """Connect a client to the given or default listener, and close it after the test."""
    clients: list[Sspq] = []

    def connect(to: BrokerListener | None = None) -> Sspq:
        address = (to or request.getfixturevalue("listener")).address
        assert isinstance(address, tuple)
        clients.append(Sspq(address))
        return clients[-1]

    yield connect
    for client in clients:
        client.close()
