"""Fixtures that run consumers against a host engine or through an IPC client."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState, QueueState
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.host.server import Server
from embedq.message import AttemptRecord
from embedq.policy import RetryPolicy
from embedq.storage.rows import DeadRow
from embedq.workers.consumer.spec_factory import make_spec
from embedq.workers.manager import ConsumerManager
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

AT_ONCE = RetryPolicy(base=0, cap=0)


class ConsumerEnv:
    """An "orders" queue with helpers to run consumers on it.

    `engine` is the host. Consumers use `backend`, which is an IPC client if `path` is given.
    With `is_remote`, that client has no progress table, like one on another machine.
    """

    def __init__(self, path: Path | None = None, *, is_remote: bool = False) -> None:
        self.engine: Engine = open_engine(":memory:" if path is None else path)
        self.backend: Engine | RemoteEngine = self.engine
        self.server: Server | None = None
        if path is not None:
            self.server = Server(self.engine, path)
            self.server.start()
            self.backend = RemoteEngine(path)
            if is_remote:
                self.backend._create_progress_table = lambda: None
            self.backend.open(TIMEOUT_S)
        self.queue: QueueState = self.engine.queue("orders")
        self.group: GroupState = self.engine.group(self.queue)
        self.managers: list[ConsumerManager] = []
        self.seen: list[object] = []
        #: The options with which a consumer prefetches.
        self.prefetching = {"prefetch": 512} if is_remote else {}

    def consume(self, function: Callable[..., object], **options) -> ConsumerManager:
        """Start a consumer that retries immediately unless `retry` is given."""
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
        wait_until(condition, description=what)

    def drained(self) -> bool:
        return not self.group.waiting and not self.group.leases

    def dead(self) -> list[DeadRow]:
        return self.engine.store.dead(self.queue.id, 0, 1000)

    def attempts(self) -> list[AttemptRecord]:
        """The attempts of the only dead letter."""
        (dead_letter,) = self.dead()
        return msgspec.msgpack.decode(dead_letter.attempts or b"", type=list[AttemptRecord])

    def count(self, event: str) -> int:
        """Count an event on both the host and the client."""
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


@contextmanager
def consumer_env(role: str, folder: Path) -> Iterator[ConsumerEnv]:
    made = ConsumerEnv(None if role == "host" else folder / "bench.db", is_remote=role == "remote")
    try:
        yield made
    finally:
        made.close()


@pytest.fixture(params=["host", pytest.param("client", marks=pytest.mark.slow)])
def env(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ConsumerEnv]:
    with consumer_env(request.param, tmp_path) as made:
        yield made


@pytest.fixture(autouse=True)
def fast_monitor(monkeypatch):
    monkeypatch.setattr("embedq.workers.calling.timeout_monitor._TICK_S", (0.02, 0.05))
