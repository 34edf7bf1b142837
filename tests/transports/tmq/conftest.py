"""A broker on the virtual clock, with factories for TMQ listeners and clients."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from embedq import Broker
from embedq.app.listeners import BrokerListener
from embedq_transports.tmq import TMQ
from tests.interop.tmq_client import TmqClient


@pytest.fixture
def broker(clock) -> Iterator[Broker]:
    with Broker(":memory:", clock=clock) as broker:
        yield broker


@pytest.fixture
def orders(broker):
    """The queue of content type 1 in the channel `orders`."""
    return broker.queue("orders/1", bytes)


@pytest.fixture
def listen(broker):
    """Return a listener factory. Equal options return the same listener."""
    listeners: dict[str, BrokerListener] = {}

    def listen(**options: object) -> BrokerListener:
        key = repr(sorted(options.items()))
        if key not in listeners:
            listeners[key] = broker.listen("tmq://127.0.0.1:0", transport=TMQ, **options)
        return listeners[key]

    return listen


@pytest.fixture
def connect(listen):
    """Return a factory for logged-in clients. Its keyword arguments are listener options."""
    with ExitStack() as stack:

        def connect(id: str = "", client: dict | None = None, **options: object) -> TmqClient:
            connection = TmqClient(listen(**options).address, id, **(client or {}))
            stack.callback(connection.close)
            connection.accepted()
            return connection

        yield connect
