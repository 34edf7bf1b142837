"""What the tests of direct puts are written with: somebody waits, puts meet in one commit.

Knows: how to wait without a thread, how to commit tasks as one group.
Does not know: what a put must hand over.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence

from embedq.broker.claim import ClaimTask
from embedq.broker.encoding import checksum, row_from_draft
from embedq.broker.engine import Engine
from embedq.broker.put import PlainPut, RowsPut
from embedq.broker.state import GroupState, Lease, QueueState, Waiter
from embedq.storage.ops import PutPlain
from embedq.storage.writer import Task

SOON = 20.0  # a hang fails, it does not pass
LEASE_S = 100.0


def wait(engine: Engine, group: GroupState, most: int = 1, session: int | None = None) -> Waiter:
    """Let somebody wait without a thread: see what it was handed in `handed()`."""
    assert engine.claim(group) == []
    waiter = Waiter()
    task = ClaimTask(engine, group, most, LEASE_S, session or engine.session, waiter=waiter)
    engine.writer.run(task)
    assert task.enqueued
    return waiter


def seqs(leases: Sequence[Lease]) -> list[int]:
    return [lease.seq for lease in leases]


def poll(condition: Callable[[], object]) -> None:
    pause = threading.Event()
    for _ in range(2_000):
        if condition():
            return
        pause.wait(0.005)
    raise AssertionError("it did not happen")


def plain(engine: Engine, queue: QueueState, body: bytes) -> PlainPut:
    op = PutPlain(queue.id, engine.now_ms(), 0, [checksum(None, body), body], 1)
    return PlainPut(engine, queue, op, len(body))


def rows(engine: Engine, queue: QueueState, *drafts) -> RowsPut:
    now = engine.now_ms()
    return RowsPut(engine, queue, [row_from_draft(each, now) for each in drafts], now)


def together(engine: Engine, *tasks: Task) -> None:
    """Commit tasks as one group."""
    left = threading.Semaphore(0)
    with engine.writer.lock:
        for task in tasks:
            engine.writer.send(task, left.release)
    for _ in tasks:
        assert left.acquire(timeout=SOON)
    with engine.writer.lock:
        pass
