"""Random handler behavior and random drains across all in-process pools."""

import asyncio
import functools
import os
import random
import threading
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from embedq.broker.dispositions import ACK
from embedq.broker.host import open_engine
from embedq.decisions import Reject, Retry
from embedq.policy import RetryPolicy
from embedq.workers.calling.batches import Batch
from embedq.workers.consumer.spec_factory import make_spec
from embedq.workers.manager import ConsumerManager
from embedq.workers.outcomes import OutcomePolicy
from embedq.workers.pools import task_pool, thread_pool

COUNT = 150
BEHAVIORS = [
    "done",
    "done",
    "done",
    "flaky",
    "raise",
    "reject",
    "retry",
    "garbage",
    "exit",
    "slow",
]
GROUPS = ("threads", "tasks", "batches")


class Recorder:
    """Assigns a behavior to each message and records starts and completions per group."""

    def __init__(self, seed: int) -> None:
        draw = random.Random(seed)
        self.behaviors = [draw.choice(BEHAVIORS) for _ in range(COUNT)]
        self.started = {group: Counter[int]() for group in GROUPS}
        self.done = {group: Counter[int]() for group in GROUPS}
        self.lock = threading.Lock()

    def start(self, group: str, number: int) -> tuple[str, int]:
        with self.lock:
            self.started[group][number] += 1
            return self.behaviors[number], self.started[group][number]

    def end(self, group: str, number: int) -> None:
        with self.lock:
            self.done[group][number] += 1

    def act(self, group: str, number: int) -> object:
        behavior, time = self.start(group, number)
        if behavior == "raise" or (behavior == "flaky" and time == 1):
            raise LookupError(number)
        if behavior == "reject":
            raise Reject("no")
        if behavior == "exit":
            raise SystemExit
        if behavior == "retry" and time < 3:
            return Retry(0.001)
        self.end(group, number)
        return b"garbage" if behavior == "garbage" else None

    def dead(self) -> set[int]:
        return {
            n
            for n, behavior in enumerate(self.behaviors)
            if behavior in {"raise", "reject", "exit"}
        }


def in_batches(recorder: Recorder, batch: Batch[int]) -> None:
    for index, number in enumerate(batch):
        try:
            value = recorder.act("batches", number)
        except BaseException as error:  # noqa: BLE001
            batch.fail(index, error)
        else:
            if isinstance(value, Retry):
                batch.retry(index, value.delay)


def consumers(recorder: Recorder, never: threading.Event) -> list:
    def on_thread(number: int):
        if recorder.behaviors[number] == "slow":
            never.wait(0.02)
        return recorder.act("threads", number)

    async def on_loop(number: int):
        if recorder.behaviors[number] == "slow":
            await asyncio.to_thread(never.wait, 0.02)
        return recorder.act("tasks", number)

    def spec(function: Callable[..., object], group: str, concurrency: int, **batch):
        retry = RetryPolicy(max_attempts=4, base=0.001, cap=0.01)
        return make_spec(
            function, queue="orders", group=group, retry=retry, concurrency=concurrency, **batch
        )

    return [
        spec(on_thread, "threads", 3),
        spec(on_loop, "tasks", 5),
        spec(functools.partial(in_batches, recorder), "batches", 1, batch=7, linger=0.001),
    ]


def run_and_verify(path: str | Path, seed: int) -> None:
    """Start and drain consumers repeatedly, then check the final state of every message."""
    draw = random.Random(seed)
    recorder, never = Recorder(seed), threading.Event()
    with open_engine(path) as engine:
        queue = engine.queue("orders")
        groups = [engine.group(queue, name, "beginning") for name in GROUPS]
        engine.put_many(queue, [b"%d" % n for n in range(COUNT)], 2)
        timer = threading.Event()
        for _ in range(400):
            manager = ConsumerManager(engine, consumers(recorder, never))
            manager.start()
            timer.wait(draw.uniform(0.0, 0.1))
            manager.drain(draw.choice([0.0, 0.01, 5.0]))
            for _ in range(2000):  # The writer releases a cancelled claim asynchronously.
                if not any(group.leases for group in groups):
                    break
                timer.wait(0.005)
            assert not any(group.leases for group in groups)
            if not any(group.waiting for group in groups):
                break
        assert not queue.stored
        rows = engine.store.dead(queue.id, 0, 10_000)
    for group in groups:
        dead = Counter(int(row.body) for row in rows if row.group == group.id)
        assert set(dead) == recorder.dead()
        assert set(dead.values()) <= {1}
        assert set(recorder.done[group.name]) == set(range(COUNT)) - recorder.dead()


@pytest.fixture(autouse=True)
def short_cancel_grace(monkeypatch):
    monkeypatch.setattr(task_pool, "CANCEL_GRACE_S", 0.05)
    monkeypatch.setattr(thread_pool, "CANCEL_GRACE_S", 0.05)


@pytest.mark.parametrize("seed", range(8 if os.environ.get("EMBEDQ_TEST_LONG") else 2))
@pytest.mark.slow
def test_every_message_is_settled_in_every_group(tmp_path, seed):
    run_and_verify(tmp_path / "q.db" if seed % 2 else ":memory:", seed)


@pytest.mark.slow
def test_planted_ack_instead_of_retry_is_detected(monkeypatch):
    monkeypatch.setattr(OutcomePolicy, "returned", lambda *_: ACK)
    with pytest.raises(AssertionError):
        run_and_verify(":memory:", 0)
