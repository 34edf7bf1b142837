"""A zbus listener, with factories for HTTP and WebSocket clients."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from embedq_transports.zbus import ZBUS
from tests.transports.zbus.clients import Http, Ws

URL = "zbus://127.0.0.1:0"


@pytest.fixture
def listener(broker):
    return broker.listen(URL, transport=ZBUS)


@pytest.fixture
def open_clients() -> Iterator[list[Http]]:
    open_clients: list[Http] = []
    yield open_clients
    for end in open_clients:
        end.close()


@pytest.fixture
def http(listener, open_clients) -> Callable[[], Http]:
    def http() -> Http:
        open_clients.append(Http(listener))
        return open_clients[-1]

    return http


@pytest.fixture
def ws(listener, open_clients) -> Callable[[], Ws]:
    def ws() -> Ws:
        end = Ws(listener)
        open_clients.append(end)
        return end

    return ws


@pytest.fixture
def queue(broker, ws):
    """The queue "q" with the channel "c", created by a client."""
    ws().invoke(cmd="create", mq="q", channel="c")
    return broker.queue("q")
