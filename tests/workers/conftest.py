"""Consumers on a store in memory, ended with the test."""

import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState, QueueState
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.host.server import Server
from embedq.ipc.rpc import rpc_handlers
from embedq.message import AttemptRecord
from embedq.policy import RetryPolicy
from embedq.storage.rows import DeadRow
from embedq.workers.manager import ConsumerManager
from embedq.workers.spec import make_spec

#: Seconds after which a test has failed that waits for something.
TIMEOUT_S = 20.0
AT_ONCE = RetryPolicy(base=0, cap=0)


class ConsumerEnv:
    """A queue "orders" and what a test does with it.

    `engine`: the host's. `at`: the engine that consumers work at, that of a client if `path` is given.
    """

    def __init__(self, path: Path | None = None) -> None:
        self.engine: Engine = open_engine(":memory:" if path is None else path)
        self.backend: Engine | RemoteEngine = self.engine
        self.server: Server | None = None
        if path is not None:
            self.server = Server(self.engine, path, verbs=rpc_handlers(self.engine.admin))
            self.server.start()
            self.backend = RemoteEngine(path)
            self.backend.open(TIMEOUT_S)
        self.queue: QueueState = self.engine.queue("orders")
        self.group: GroupState = self.engine.group(self.queue)
        self.managers: list[ConsumerManager] = []
        self.seen: list[object] = []

    def consume(self, function: Callable[..., object], **options) -> ConsumerManager:
        """Start a consumer; failures are retried at once unless `retry` says otherwise."""
        options.setdefault("retry", AT_ONCE)
        spec = make_spec(function, queue="orders", **options)
        self.engine.queue("orders")
        manager = ConsumerManager(self.backend, [spec])
        self.managers.append(manager)
        manager.start()
        return manager

    def put(self, *bodies: bytes, kind: int = 2) -> None:
        self.engine.put_many(self.queue, bodies, kind)

    def until(self, condition: Callable[[], object], what: str = "") -> None:
        """Wait for a condition; the test fails if it does not come true."""
        end = time.monotonic() + TIMEOUT_S
        timer = threading.Event()
        while not condition():
            assert time.monotonic() < end, f"timed out: {what or condition}"
            timer.wait(0.003)

    def drained(self) -> bool:
        """Whether nothing waits and nothing is leased."""
        return not self.group.waiting and not self.group.leases

    def dead(self) -> list[DeadRow]:
        return self.engine.store.dead(self.queue.id, 0, 1000)

    def attempts(self) -> list[AttemptRecord]:
        """The attempts of the only dead letter."""
        (dead_letter,) = self.dead()
        return msgspec.msgpack.decode(dead_letter.attempts or b"", type=list[AttemptRecord])

    def count(self, event: str) -> int:
        """How often it happened: at the host, and in the process of the consumers."""
        hubs = {self.engine.events, self.backend.events}
        return sum(hub.count(event) for hub in hubs)

    def close(self) -> None:
        for manager in self.managers:
            manager.stop()
        if self.backend is not self.engine:
            self.backend.close()
        if self.server is not None:
            self.server.stop()
        self.engine.close()


@pytest.fixture(params=["host", "client"])
def env(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ConsumerEnv]:
    made = ConsumerEnv(None if request.param == "host" else tmp_path / "bench.db")
    try:
        yield made
    finally:
        made.close()
