"""Calls that share a commit have the same effect as if they ran one after another."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Sequence
from pathlib import Path

import pytest

from embedq.broker.claims.claim import ClaimTask, deliverable_leases
from embedq.broker.dispositions import ACK, RELEASED, Rejected
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.maintenance.purge import purge_group, purge_queue
from embedq.broker.puts.put import put_bounded
from embedq.broker.queues.group_removal import remove_group
from embedq.broker.settlement.acks import AckTask, SettleTask
from embedq.broker.settlement.retries import CrashTask
from embedq.broker.state import GroupState, Lease, QueueState
from embedq.errors import EmbedqError, StoreFull
from embedq.message import ErrorInfo, draft
from embedq.policy import QueuePolicy
from embedq.storage.ops import Op, PutPlain
from embedq.storage.writer import Task
from tests.broker.support import LEASE_S, commit_together, open_test_engine, plain, seqs

NAMES = (
    "ack",
    "settle_and_claim",
    "by_id",
    "purge_group",
    "purge",
    "remove",
    "drop",
    "reject",
    "release",
)


class Scenario:
    """A full queue with two groups, one of which has leased a message."""

    def __init__(self, path) -> None:
        self.engine = open_test_engine(path, None)
        policy = QueuePolicy(max_length=4, when_full="drop_oldest")
        self.queue = self.engine.queue("q", policy)
        self.group = self.engine.group(self.queue, "a")
        self.other = self.engine.group(self.queue, "b", "beginning")
        self.engine.put_many(self.queue, [b"1", b"2", b"3", b"4"])
        (self.lease,) = self.engine.claim(self.group)

    def ack(self) -> object:
        return self.engine.settle([(self.lease, ACK)])

    def reject(self) -> object:
        return self.engine.settle([(self.lease, Rejected())])

    def release(self) -> object:
        return self.engine.settle([(self.lease, RELEASED)])

    def settle_and_claim(self) -> object:
        return self.engine.settle_and_claim(self.group, [(self.lease, ACK)], 9)

    def by_id(self) -> None:
        self.engine.settle_by_id(self.group, self.lease.seq)

    def purge_group(self) -> object:
        return purge_group(self.engine, self.group)

    def purge(self) -> object:
        return purge_queue(self.engine, self.queue)

    def remove(self) -> None:
        remove_group(self.engine, self.group)

    def drop(self) -> object:
        return put_bounded(self.engine, self.queue, [draft(b"5"), draft(b"6")])


def run_concurrently(engine: Engine, *calls) -> None:
    """Block the writer until all calls are waiting for it."""

    class Gate(Task):
        def prepare(self):
            return ()

        def apply(self):
            entered.set()
            opened.wait(20)

    entered, opened = threading.Event(), threading.Event()
    engine.writer.send(Gate())
    entered.wait(20)

    def run(call) -> None:
        try:
            call()
        except EmbedqError as error:
            errors.append(error)

    errors: list[EmbedqError] = []
    threads = [threading.Thread(target=run, args=(call,)) for call in calls]
    for thread, call in zip(threads, calls, strict=True):
        queued = len(engine.writer._tasks)
        thread.start()
        pause = threading.Event()
        # A purge blocks on the writer lock before it submits a task.
        for _ in range(5 if call.__name__.startswith("purge") else 20_000):
            if len(engine.writer._tasks) >= queued + 1 or not thread.is_alive():
                break
            pause.wait(0.001)
    opened.set()
    for thread in threads:
        thread.join(20)
        assert not thread.is_alive()
    assert {type(error).__name__ for error in errors} <= {"UnknownMessage", "GroupNotFound"}


def wrong_counts(scenario: Scenario) -> list[str]:
    """Compare the counts in memory with what the store has."""
    engine, queue = scenario.engine, scenario.queue
    rows = engine.store.range(queue.id, 0, 100)
    wrong = []
    if queue.stored != len(rows):
        wrong.append(f"stored {queue.stored}, there are {len(rows)}")
    if queue.dead != len(engine.store.dead(queue.id, 0, 100)):
        wrong.append(f"dead {queue.dead}")
    for group in queue.groups:
        open_ = sum(group.id in engine.store.unsettled(row.seq) for row in rows)
        if group.waiting + len(group.leases) != open_:
            wrong.append(f"{group.name}: {group.waiting} + {len(group.leases)}, not {open_}")
    if queue.reserved:
        wrong.append(f"taken {queue.reserved}")
    return wrong


@pytest.mark.parametrize("names", list(itertools.product(NAMES, NAMES)), ids="-".join)
@pytest.mark.slow
def test_two_calls_in_one_commit_keep_the_counts_right(tmp_path, names) -> None:
    scenario = Scenario(tmp_path / "q.db")
    with scenario.engine as engine:
        run_concurrently(engine, *[getattr(scenario, name) for name in names])
        assert wrong_counts(scenario) == []
        for group in list(scenario.queue.groups):
            while leases := engine.claim(group, 2):
                engine.settle([(lease, ACK) for lease in leases])
                assert wrong_counts(scenario) == []


def test_comparison_detects_a_wrong_count(tmp_path) -> None:
    scenario = Scenario(tmp_path / "q.db")
    with scenario.engine:
        assert wrong_counts(scenario) == []
        scenario.queue.stored += 1
        scenario.group.settled += 1
        assert len(wrong_counts(scenario)) == 2


@pytest.mark.slow
def test_fast_consumers_share_commits(tmp_path: Path) -> None:
    with open_engine(tmp_path / "q.db", maintenance=False) as engine:
        queue = engine.queue("q")
        group = engine.group(queue)
        count, slots = 800, 4
        engine.put_many(queue, [b"body"] * count)
        before = engine.writer.commits

        def consume() -> None:
            done: list[Lease] = []
            while leases := engine.settle_and_claim(
                group, [(lease, ACK) for lease in done], 1
            ).leases:
                done = list(leases)

        threads = [threading.Thread(target=consume) for _ in range(slots)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        assert not queue.stored
        # Some commits are not shared on a fast disk, but with a lock convoy none would be.
        assert engine.writer.commits - before < 0.9 * count


def refuse_puts(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the store refuse every commit that contains a put, as on a nearly full disk."""
    commit = engine.store.commit

    def refusing(batch: Sequence[Op]) -> None:
        if any(isinstance(op, PutPlain) for op in batch):
            engine.store.refused += 1
            raise StoreFull("no room")
        commit(batch)

    monkeypatch.setattr(engine.store, "commit", refusing)


class Refused(AckTask):
    """A settlement that the store refuses."""

    def ops(self) -> Sequence[Op]:
        return (PutPlain(self._group.queue.id, 0, 0, [0, b""], 1),)


def test_claim_in_the_commit_of_a_refused_put_delivers_once(
    engine: Engine, queue: QueueState, group: GroupState, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine.put_many(queue, [b"body"] * 3)
    refuse_puts(engine, monkeypatch)
    held = engine.claim(group, 1)
    claim = ClaimTask(engine, group, 1, LEASE_S, engine.session)
    commit_together(engine, AckTask(engine, group, held), claim, plain(engine, queue, b"refused"))
    held += deliverable_leases(engine, claim)
    engine.ack(*held[1:])
    while leases := engine.claim(group):
        held += leases
        engine.ack(*leases)
    assert seqs(held) == [1, 2, 3]
    assert (queue.stored, group.leases) == (0, {})


@pytest.mark.parametrize("kind", ["ack", "crash"])
def test_settlement_reports_the_result_of_its_retried_commit(
    engine: Engine,
    queue: QueueState,
    group: GroupState,
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
) -> None:
    engine.put(queue, b"body")
    held = engine.claim(group)
    first = Refused(engine, group, held)
    second: SettleTask = AckTask(engine, group, held)
    if kind == "crash":
        second = CrashTask(engine, group, held, ErrorInfo("Killed", "", ""))
    refuse_puts(engine, monkeypatch)
    commit_together(engine, first, second)
    assert isinstance(first.error, StoreFull)
    assert (second.error, second.stale) == (None, [])
