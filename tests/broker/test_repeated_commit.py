"""A commit that is refused because of one task is repeated for the others, as if it were new."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from embedq.broker.acks import AckTask, SettleTask
from embedq.broker.claim import ClaimTask, deliverable_leases
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.retries import CrashTask
from embedq.broker.state import GroupState, QueueState
from embedq.errors import StoreFull
from embedq.message import ErrorInfo
from embedq.storage.ops import Op, PutPlain
from tests.broker.handing import LEASE_S, plain, seqs, together


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    with open_engine(tmp_path / "q.db", upkeep=False) as opened:
        yield opened


@pytest.fixture
def queue(engine: Engine) -> QueueState:
    return engine.queue("orders")


@pytest.fixture
def group(engine: Engine, queue: QueueState) -> GroupState:
    return engine.group(queue)


def refuse_puts(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the store refuse every commit with a put, as it does where the disk is nearly full."""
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


def test_what_was_claimed_beside_a_refused_put_comes_once(
    engine: Engine, queue: QueueState, group: GroupState, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine.put_many(queue, [b"body"] * 3)
    refuse_puts(engine, monkeypatch)
    held = engine.claim(group, 1)
    claim = ClaimTask(engine, group, 1, LEASE_S, engine.session)
    together(engine, AckTask(engine, group, held), claim, plain(engine, queue, b"refused"))
    held += deliverable_leases(engine, claim)
    engine.ack(*held[1:])
    while leases := engine.claim(group):
        held += leases
        engine.ack(*leases)
    assert seqs(held) == [1, 2, 3]
    assert (queue.stored, group.leases) == (0, {})


@pytest.mark.parametrize("kind", ["ack", "crash"])
def test_a_settlement_is_judged_by_what_its_repeated_commit_found(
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
    together(engine, first, second)
    assert isinstance(first.error, StoreFull)
    assert (second.error, second.stale) == (None, [])
