"""Helpers for the engine tests."""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Sequence

from embedq.broker.claims.claim import ClaimTask
from embedq.broker.dispositions import UNSTARTED
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.puts.encoding import checksum, row_from_draft
from embedq.broker.puts.put import PlainPut, RowsPut
from embedq.broker.state import GroupState, Lease, QueueState, Waiter
from embedq.limits import LIMITS
from embedq.storage.ops import PutPlain
from embedq.storage.writer import Task
from tests.processes import TIMEOUT_S

LEASE_S = 100.0


def wait(engine: Engine, group: GroupState, limit: int = 1, session: int | None = None) -> Waiter:
    """Enqueue a waiter without a thread. Use `handed_leases()` to see what it received."""
    assert engine.claim(group) == []
    waiter = Waiter()
    task = ClaimTask(engine, group, limit, LEASE_S, session or engine.session, waiter=waiter)
    engine.writer.run(task)
    assert task.enqueued
    return waiter


def seqs(leases: Sequence[Lease]) -> list[int]:
    return [lease.seq for lease in leases]


def plain(engine: Engine, queue: QueueState, body: bytes) -> PlainPut:
    op = PutPlain(queue.id, engine.now_ms(), 0, [checksum(None, body), body], 1)
    return PlainPut(engine, queue, op, len(body))


def rows(engine: Engine, queue: QueueState, *drafts) -> RowsPut:
    now = engine.now_ms()
    return RowsPut(engine, queue, [row_from_draft(each, now) for each in drafts], now)


def commit_together(engine: Engine, *tasks: Task) -> None:
    """Commit tasks as one group."""
    left = threading.Semaphore(0)
    with engine.writer.lock:
        for task in tasks:
            engine.writer.send(task, left.release)
    for _ in tasks:
        assert left.acquire(timeout=TIMEOUT_S)
    with engine.writer.lock:
        pass


def open_test_engine(path, clock):
    """Open an engine without syncs, reserved disk space or a maintenance thread."""
    limits = dataclasses.replace(LIMITS, disk_watermark_bytes=0, ballast_bytes=0)
    return open_engine(path, durability="normal", clock=clock, limits=limits, maintenance=False)


def die(engine):
    """Close the database as a killed process would leave it."""
    engine.writer.close()
    engine.store.close(clean=False)


class Progress:
    """The record of a consumer that has prefetched."""

    def __init__(self):
        self.unstarted = set()

    def finished(self, leases):
        return [False if lease in self.unstarted else None for lease in leases]

    def load_times(self, leases):
        pass

    def outcomes(self, leases):
        return [(lease, UNSTARTED) for lease in leases if lease in self.unstarted]
