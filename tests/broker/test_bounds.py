"""Operations on one queue do not scan the messages of other queues."""

import pytest

from embedq.storage.connection import ReaderPool
from tests.broker.support import die, open_test_engine, seqs

OPERATIONS = {
    "stats": lambda engine: engine.admin.queue_stats("small"),
    "peek": lambda engine: engine.admin.peek("small", 10, 0),
    "claim": lambda engine: engine.claim(engine.group(engine.queue("small")), 10),
    "add a group": lambda engine: engine.admin.group("small", "audit"),
    "seek": lambda engine: engine.admin.seek("small", "audit", 0),
    "remove a group": lambda engine: engine.admin.remove_group("small", "audit"),
    "delete": lambda engine: engine.admin.delete_queue("small"),
}


def fill(engine):
    large, small = engine.queue("large"), engine.queue("small")
    engine.group(small)
    engine.put_many(large, [b"x"] * 1_000)
    seq = engine.put(small, b"x")
    engine.put_many(large, [b"x"] * 1_000)
    return seq


@pytest.mark.parametrize("stop", [die, lambda engine: engine.close()])
def test_sqlite_steps_after_a_restart(path, clock, monkeypatch, stop):
    first = open_test_engine(path, clock)
    fill(first)
    stop(first)
    steps = []
    with open_test_engine(path, clock) as engine:
        engine.maintenance.recount()
        connection = engine.store.connection
        monkeypatch.setattr(ReaderPool, "run", lambda _, query: query(connection))
        connection.set_progress_handler(lambda: steps.append(1), 1)
        for name, operation in OPERATIONS.items():
            steps.clear()
            operation(engine)
            assert 0 < len(steps) < 2_000, name  # a scan takes at least 3 steps per row


def test_put_after_a_recount_is_within_the_bounds(path, clock):
    first = open_test_engine(path, clock)
    before = fill(first)
    die(first)
    with open_test_engine(path, clock) as engine:
        engine.maintenance.recount()
        queue = engine.queue("small")
        after = engine.put(queue, b"x")
        assert seqs(engine.claim(engine.group(queue), 10)) == [before, after]


def test_damaged_floor_does_not_hide_messages(path, clock):
    with open_test_engine(path, clock) as engine:
        seq = fill(engine)
    engine = open_test_engine(path, clock)
    execute = engine.store.connection.execute
    (value,) = execute("SELECT value FROM meta WHERE key='queue_floors'").fetchone()
    execute("UPDATE meta SET value=? WHERE key='queue_floors'", (value[:-1] + b"\xff",))
    die(engine)
    with open_test_engine(path, clock) as engine:
        assert seqs(engine.admin.peek("small", 10, 0)) == [seq]
