"""Closed sessions are deleted once no delivery refers to them."""

from __future__ import annotations

import pytest

from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.engine import Engine
from embedq.clock import VirtualClock
from embedq.policy import QueuePolicy
from embedq.storage.ops import CloseSession, OpenSession
from tests.broker.support import open_test_engine

FEW = 4
MINUTE_S = 61


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr("embedq.broker.maintenance.maintenance.SESSION_BATCH", FEW)


def visit(engine: Engine, queue: str) -> int:
    """Open a session, consume a message and close the session."""
    opened = OpenSession("client", engine.now_ms(), token=None)
    engine.writer.run(ExclusiveOpsTask([opened]))
    state = engine.queue(queue)
    engine.put(state, b"x")
    engine.ack(*engine.claim(engine.group(state), session=opened.id))
    engine.writer.run(ExclusiveOpsTask([CloseSession(opened.id)]))
    return opened.id


def run_sweeps(engine: Engine, clock: VirtualClock, count: int) -> None:
    for _ in range(count):
        clock.advance(MINUTE_S)
        engine.maintenance.run_once()


def test_closed_sessions_are_deleted_in_batches_after_two_sweeps(engine, clock):
    visits = [visit(engine, "orders") for _ in range(FEW - 1)]
    run_sweeps(engine, clock, 3)
    assert set(engine.store.session_names(visits)) == set(visits)  # below the threshold
    visits += [visit(engine, "orders") for _ in range(2 * FEW)]
    run_sweeps(engine, clock, 1)
    assert set(engine.store.session_names(visits)) == set(visits)  # claims may be in flight
    run_sweeps(engine, clock, 1)
    assert engine.store.session_names([*visits, engine.session]) == {
        engine.session: engine.store.session_names([engine.session])[engine.session]
    }


def test_session_is_kept_while_history_refers_to_it(engine, clock, monkeypatch):
    engine.queue("orders", QueuePolicy(retain_ms=600_000))
    visits = [visit(engine, "orders") for _ in range(2 * FEW)]
    run_sweeps(engine, clock, 3)
    assert set(engine.store.session_names(visits)) == set(visits)
    with monkeypatch.context() as patched:
        patched.setattr(engine.store, "named_sessions", set)  # a second scan would delete them
        run_sweeps(engine, clock, 3)
    assert set(engine.store.session_names(visits)) == set(visits)
    clock.advance(700)
    others = [visit(engine, "mail") for _ in range(FEW)]
    run_sweeps(engine, clock, 2)
    assert engine.store.session_names([*visits, *others]) == {}


def test_first_sweep_deletes_the_sessions_of_earlier_hosts(path, clock):
    with open_test_engine(path, clock) as engine:
        visits = [visit(engine, "orders") for _ in range(FEW)]
    with open_test_engine(path, clock) as engine:
        run_sweeps(engine, clock, 1)
        assert engine.store.session_names(visits) == {}
