"""What is given back for somebody who has left gets into the file, sooner or later."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from embedq.broker.claim import ClaimTask, abandon_wait
from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState
from embedq.clock import VirtualClock
from embedq.errors import EmbedqError, StoreBusy, StoreCorrupt, StoreFull
from embedq.storage.ops import Op
from tests.broker.handing import LEASE_S, SOON, together, wait


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


@pytest.fixture
def engine(clock: VirtualClock, tmp_path: Path) -> Iterator[Engine]:
    with open_engine(tmp_path / "q.db", clock=clock, upkeep=False) as opened:
        yield opened


@pytest.fixture
def group(engine: Engine) -> GroupState:
    return engine.group(engine.queue("orders"))


@pytest.fixture
def refuse(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> list[EmbedqError]:
    """Errors with which the store refuses the next commits."""
    errors: list[EmbedqError] = []
    commit = engine.store.commit

    def refusing(batch: Sequence[Op]) -> None:
        if errors:
            engine.store.refused += 1
            raise errors.pop(0)
        commit(batch)

    monkeypatch.setattr(engine.store, "commit", refusing)
    return errors


def claimed(engine: Engine, group: GroupState) -> Callable[[], None]:
    """Claim for somebody; returns how he leaves."""
    assert engine.claim(group) == []
    engine.put(group.queue, b"body")
    claim = ClaimTask(engine, group, 1, LEASE_S, engine.session)
    engine.writer.run(claim)
    return lambda: engine.abandon(group, claim)


def handed(engine: Engine, group: GroupState) -> Callable[[], None]:
    """Hand a message to somebody who waits; returns how he leaves."""
    waiter = wait(engine, group)
    engine.put(group.queue, b"body")
    return lambda: abandon_wait(engine, group.waiters, waiter)


@pytest.mark.parametrize("get", [claimed, handed])
@pytest.mark.parametrize("error", [StoreBusy, StoreFull])
def test_what_could_not_be_given_back_is_given_back_later(
    engine: Engine, group: GroupState, refuse, clock: VirtualClock, get, error
) -> None:
    leaves = get(engine, group)
    assert len(group.leases) == 1
    refuse[:] = [error("not now"), error("nor later")]
    leaves()
    together(engine, ExclusiveOpsTask([]))  # behind the release
    engine.maintenance.run_once()
    assert isinstance(engine.maintenance.last_error, error)
    assert len(group.leases) == 1
    clock.advance(LEASE_S + 1)  # nobody has it: that is no attempt that ran out of time
    engine.maintenance.run_once()
    assert (engine.maintenance.last_error, group.leases) == (None, {})
    assert [lease.attempt for lease in engine.claim(group, 9)] == [1]


def test_where_nothing_is_stored_any_more_nothing_is_given_back(
    engine: Engine, group: GroupState, refuse
) -> None:
    leaves = claimed(engine, group)
    refuse[:] = [StoreCorrupt("the file is damaged")]
    leaves()
    together(engine, ExclusiveOpsTask([]))
    engine.maintenance.run_once()
    assert (engine.maintenance.last_error, len(group.leases)) == (None, 1)


def test_what_still_waits_to_be_given_back_is_no_attempt_for_the_next_host(
    tmp_path: Path, engine: Engine, group: GroupState, refuse
) -> None:
    leaves = claimed(engine, group)
    refuse[:] = [StoreBusy("not now")]
    leaves()
    together(engine, ExclusiveOpsTask([]))
    engine.close()
    with open_engine(tmp_path / "q.db", upkeep=False) as after:
        assert [each.attempt for each in after.claim(after.group(after.queue("orders")))] == [1]


def test_the_thread_gives_back_without_waiting_for_a_lease_to_end(
    engine: Engine, group: GroupState, refuse
) -> None:
    leaves = handed(engine, group)
    refuse[:] = [StoreBusy("not now")]
    leaves()
    together(engine, ExclusiveOpsTask([]))
    engine.maintenance.start()
    assert [each.attempt for each in engine.wait_claim(group, 1, SOON)] == [1]
