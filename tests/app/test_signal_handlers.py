"""A signal handler that re-enters the broker gets UsageError instead of a deadlock."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from embedq import Broker, Queue
from embedq.broker.maintenance.maintenance import Maintenance
from embedq.broker.state import Waiter
from embedq.errors import EmbedqError, Empty, QueueFull, UsageError
from embedq.node.host import Host
from tests.platforms import needs

OUTER: dict[str, Callable[[Broker], object]] = {
    "put": lambda broker: broker.queue("q").put(b"outer"),
    "put with a header": lambda broker: broker.queue("q").put(b"outer", headers={"a": "b"}),
}
INNER: dict[str, Callable[[Broker], object]] = {
    "put": lambda broker: broker.queue("q").put(b"inner"),
    "put_many": lambda broker: broker.queue("q").put_many([b"inner"]),
    "get": lambda broker: broker.queue("q").get(timeout=0),
    "stop": lambda broker: broker.stop(),
}


@pytest.fixture
def broker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Broker]:
    # While another thread holds the writer lock, commits would move to the writer thread.
    monkeypatch.setattr(Maintenance, "start", lambda _: None)
    monkeypatch.setattr(Host, "serve", lambda _: None)
    broker = Broker(tmp_path / "q.db", durability="normal")
    broker.queue("q").put(b"first")
    yield broker
    broker.stop()


@pytest.fixture
def during_commit(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., None]]:
    """Call something in a signal handler while the main thread is in a commit."""
    before = signal.getsignal(signal.SIGTERM)

    def set_up(call: Callable[[Broker], object]) -> None:
        signal.signal(signal.SIGTERM, lambda *_: call(broker))
        store: Any = broker.backend.store
        for name in ("put", "commit"):
            monkeypatch.setattr(store, name, signal_after(getattr(store, name)))

    def signal_after(real: Callable[..., object]) -> Callable[..., object]:
        def wrapper(*arguments: object) -> object:
            done = real(*arguments)
            monkeypatch.undo()
            signal.raise_signal(signal.SIGTERM)
            return done

        return wrapper

    yield set_up
    signal.signal(signal.SIGTERM, before)


@pytest.mark.parametrize("inner", INNER)
@pytest.mark.parametrize("outer", OUTER)
def test_call_from_a_signal_handler_during_a_commit_is_refused(
    broker, during_commit, outer, inner
):
    during_commit(INNER[inner])
    with pytest.raises(UsageError, match="signal handler"):
        OUTER[outer](broker)
    bodies = [delivery.body for delivery in broker.queue("q").get_many(10)]
    assert bodies == [b"first", b"outer"]  # committed before the signal


class SignallingLock:
    """A lock that raises SIGTERM on the main thread's nth acquisition."""

    def __init__(self, lock: Any, times: int) -> None:
        self.lock = lock
        self.left = times
        self.locked = lock.locked
        self.release = lock.release

    def __enter__(self) -> None:
        self.acquire()

    def acquire(self) -> None:
        self.lock.acquire()
        if threading.current_thread() is threading.main_thread():
            self.left -= 1
            if not self.left:
                signal.raise_signal(signal.SIGTERM)

    def __exit__(self, *_: object) -> None:
        self.lock.release()


def get_none(queue: Queue[bytes]) -> None:
    with suppress(Empty):
        queue.get(timeout=0.001)


def get_all(queue: Queue[bytes]) -> None:
    queue.get(timeout=0).ack()
    get_none(queue)


def back_up(queue: Queue[bytes]) -> None:
    engine = queue.broker.backend
    engine.backup(f"{engine.path}.copy", overwrite=True)


def put_into_full(queue: Queue[bytes]) -> None:
    full = queue.broker.queue(f"{queue.name}-full", bytes, max_length=1)
    full.put(b"first")
    with suppress(QueueFull):
        full.put(b"second", timeout=0.001)


def get_and_extend(queue: Queue[bytes]) -> None:
    delivery = queue.get(timeout=0)
    queue.broker.backend.extend(delivery.lease, 100)
    delivery.ack()


#: Each is called with a new queue that holds one ready and one delayed message.
ANYWHERE: dict[str, Callable[[Queue[bytes]], object]] = {
    "put": lambda queue: queue.put(b"outer"),
    "get": get_and_extend,
    "get nothing": get_all,
    "put into a full queue": put_into_full,
    "purge": lambda queue: queue.purge(),
    "stats": lambda queue: queue.broker.backend.admin.queue_stats(queue.name),
    "maintenance": lambda queue: queue.broker.backend.maintenance.run_once(),
    "backup": back_up,
    "count": lambda queue: queue.broker.backend.maintenance.recount(),
}


@pytest.fixture
def on_signal() -> Iterator[Callable[[Callable[[], object]], list[object]]]:
    """Install a signal handler that makes calls and records their results."""
    before = signal.getsignal(signal.SIGTERM)

    def set_up(*calls: Callable[[], object]) -> list[object]:
        results: list[object] = []

        def handler(*_: object) -> None:
            for call in calls:
                try:
                    results.append(call())
                except EmbedqError as error:
                    results.append(error)

        signal.signal(signal.SIGTERM, handler)
        return results

    yield set_up
    signal.signal(signal.SIGTERM, before)


@pytest.mark.parametrize("outer", ANYWHERE)
def test_call_from_a_signal_handler_is_refused_at_every_lock_acquisition(broker, on_signal, outer):
    results = on_signal(*(partial(call, broker) for call in INNER.values()))
    writer = broker.backend.writer
    lock = writer.lock
    for number in range(1, 200):
        queue = broker.queue(f"{outer} {number}", bytes)
        queue.put(b"body")
        queue.put(b"late", delay="1h")
        broker.backend.group(broker.backend.queues[queue.name])
        writer.lock = SignallingLock(lock, number)
        ANYWHERE[outer](queue)
        left, writer.lock = writer.lock.left, lock
        if left > 0:
            break
    assert left > 0
    assert len(results) == (number - 1) * len(INNER)
    assert {type(each) for each in results} == {UsageError}


@pytest.mark.parametrize("delay", [None, "1h"])
def test_get_from_a_signal_handler_during_an_index_load_is_refused(broker, on_signal, delay):
    queue = broker.queue("loaded", bytes)
    queue.put(b"body", delay=delay)
    results = on_signal(lambda: queue.get(timeout=0))
    group = broker.backend.group(broker.backend.queues["loaded"])
    group.loading = SignallingLock(group.loading, 1)
    if delay is None:
        queue.get(timeout=0).ack()
    else:
        get_none(queue)
    assert [type(each) for each in results] == [UsageError]
    assert not group.loading.locked()


@needs("setitimer")
def test_signal_handler_can_put_while_its_thread_waits_for_a_message(broker, monkeypatch):
    queue = broker.queue("q")
    queue.get(timeout=0).ack()
    wait = Waiter.wait

    def wait_with_alarm(waiter, timeout):
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        return wait(waiter, timeout)

    monkeypatch.setattr(Waiter, "wait", wait_with_alarm)
    before = signal.signal(signal.SIGALRM, lambda *_: queue.put(b"from a handler"))
    try:
        assert queue.get(timeout=60).body == b"from a handler"
    finally:
        signal.signal(signal.SIGALRM, before)
