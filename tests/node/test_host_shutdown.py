"""A client keeps its lease when the host shuts down cleanly."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from embedq import Broker, Empty


class Client:
    """A client whose handler blocks until `go` is set."""

    def __init__(self, path: Path) -> None:
        self.broker = Broker(path, role="client", grace="5s")
        self.begun, self.go = threading.Event(), threading.Event()
        self.handled: list[int] = []
        self.broker.queue("q", int).consumer(self.handle)

    def handle(self, number: int) -> None:
        self.begun.set()
        assert self.go.wait(30)
        self.handled.append(number)


@pytest.fixture
def client(tmp_path: Path) -> Iterator[Client]:
    with Broker(tmp_path / "q.db", role="host") as host:
        client = Client(tmp_path / "q.db")
        client.broker.start()
        host.queue("q").put(1)
        assert client.begun.wait(60)
    yield client
    client.go.set()
    client.broker.stop()


@pytest.mark.slow
def test_message_finished_under_the_next_host_is_not_redelivered(
    tmp_path: Path, client: Client
) -> None:
    with Broker(tmp_path / "q.db", role="host") as host:
        client.broker.queue("q").stats()  # reconnect within the grace period
        with pytest.raises(Empty):
            host.queue("q").get(timeout=0.5)
        client.go.set()
        client.broker.stop()
        assert client.handled == [1]
        assert host.queue("q").stats().length == 0
