"""Sessions that have ended leave when nothing names them, and when it is worth to look."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from embedq.policy import QueuePolicy
from embedq.storage.ops import CloseSession, OpenSession

FEW = 4
MINUTE_S = 61


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


@pytest.fixture(params=["memory", "file"])
def engine(request, clock, tmp_path, monkeypatch) -> Iterator[Engine]:
    monkeypatch.setattr("embedq.broker.maintenance.SESSION_BATCH", FEW)
    path = ":memory:" if request.param == "memory" else tmp_path / "q.db"
    with open_engine(path, durability="normal", clock=clock, upkeep=False) as opened:
        yield opened


def visit(engine: Engine, queue: str) -> int:
    """Let a client come, take a message, and go."""
    opened = OpenSession("client", engine.now_ms(), token=None)
    engine.writer.run(ExclusiveOpsTask([opened]))
    state = engine.queue(queue)
    engine.put(state, b"x")
    engine.ack(*engine.claim(engine.group(state), session=opened.id))
    engine.writer.run(ExclusiveOpsTask([CloseSession(opened.id)]))
    return opened.id


def rounds(engine: Engine, clock: VirtualClock, count: int) -> None:
    for _ in range(count):
        clock.advance(MINUTE_S)
        engine.maintenance.run_once()


def test_ended_sessions_leave_when_they_are_many_and_had_ended_the_last_time(engine, clock):
    visits = [visit(engine, "orders") for _ in range(FEW - 1)]
    rounds(engine, clock, 3)
    assert set(engine.store.session_names(visits)) == set(visits)  # a few may stay
    visits += [visit(engine, "orders") for _ in range(2 * FEW)]
    rounds(engine, clock, 1)
    assert set(engine.store.session_names(visits)) == set(visits)  # a claim may be on its way
    rounds(engine, clock, 1)
    assert engine.store.session_names([*visits, engine.session]) == {
        engine.session: engine.store.session_names([engine.session])[engine.session]
    }


def test_a_session_that_the_history_names_stays_as_long_as_that_does(engine, clock, monkeypatch):
    engine.queue("orders", QueuePolicy(retain_ms=600_000))
    visits = [visit(engine, "orders") for _ in range(2 * FEW)]
    rounds(engine, clock, 3)
    assert set(engine.store.session_names(visits)) == set(visits)
    with monkeypatch.context() as patched:
        patched.setattr(engine.store, "named_sessions", set)  # if it is asked again, they leave
        rounds(engine, clock, 3)
    assert set(engine.store.session_names(visits)) == set(visits)
    clock.advance(700)
    others = [visit(engine, "mail") for _ in range(FEW)]
    rounds(engine, clock, 2)
    assert engine.store.session_names([*visits, *others]) == {}
