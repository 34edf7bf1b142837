"""Operations on one queue do not scan the messages of other queues."""

import random

import pytest

from embedq.broker import state
from embedq.broker.maintenance import gaps
from embedq.storage.ops import SaveGaps
from embedq.storage.salvage import salvage
from tests.broker.support import die, open_test_engine, seqs

OPERATIONS = {
    "stats": lambda engine: engine.admin.queue_stats("small"),
    "peek": lambda engine: engine.admin.peek("small", 10, 0),
    "list jobs": lambda engine: engine.admin.job_list(None, None, None, None, 50),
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
        monkeypatch.setattr(engine.store._readers, "run", lambda query: query(connection))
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


def test_damaged_gaps_do_not_hide_messages(path, clock):
    with open_test_engine(path, clock) as engine:
        seq = fill(engine)
    engine = open_test_engine(path, clock)
    execute = engine.store.connection.execute
    (value,) = execute("SELECT gaps FROM queue WHERE name='small'").fetchone()
    execute("UPDATE queue SET gaps=? WHERE name='small'", (value[:-1] + b"\xff",))
    die(engine)
    with open_test_engine(path, clock) as engine:
        assert seqs(engine.admin.peek("small", 10, 0)) == [seq]


@pytest.mark.parametrize("cause", ["put", "removal", "restart", "crash"])
def test_messages_on_both_sides_of_a_backlog(path, clock, monkeypatch, cause):
    engine = open_test_engine(path, clock)
    large, small = engine.queue("large"), engine.queue("small")
    engine.group(small)
    engine.admin.job_register("small")
    first, between = engine.put(small, b"x"), []
    for _ in range(10):
        engine.put_many(large, [b"x"] * 400)
        between += [engine.put(small, b"x")] if cause == "removal" else []
    last = engine.put(small, b"x")
    engine.cancel(small, *between)
    operations = OPERATIONS
    if cause in {"restart", "crash"}:
        die(engine) if cause == "crash" else engine.close()
        engine = open_test_engine(path, clock)
    if cause == "restart":
        operations = {
            "export": lambda e: list(e.reader.iter_messages(small.id)),
            "offline peek": lambda e: e.reader.range(small.id, 0, 10),
            "offline jobs": lambda e: e.reader.job_list(None, None, None, None, 50),
        } | OPERATIONS
    with engine:
        if cause in {"removal", "crash"}:
            engine.maintenance.recount()
            engine.maintenance.run_once()
        assert seqs(OPERATIONS["list jobs"](engine)) == [last, first]
        steps, connection = [], engine.store.connection
        monkeypatch.setattr(engine.store._readers, "run", lambda query: query(connection))
        connection.set_progress_handler(lambda: steps.append(1), 1)
        for name, operation in operations.items():
            steps.clear()
            operation(engine)
            assert 0 < len(steps) < 3_000, name


@pytest.mark.parametrize("seed", range(3))
def test_gaps_never_hide_a_message(path, clock, monkeypatch, seed):
    for module in (gaps, state):
        monkeypatch.setattr(module, "GAP_MIN", 1)
    monkeypatch.setattr(state, "GAPS_MAX", 2)
    monkeypatch.setattr(gaps, "_SCAN_ROWS", 3)
    rng, stored = random.Random(seed), {name: [] for name in "abc"}
    for stop in (die, lambda engine: engine.close(), die):
        engine = open_test_engine(path, clock)
        for _ in range(40):
            queue = engine.queue(rng.choice("abc"))
            expected = stored[queue.name]
            expected += engine.put_many(queue, [b"x"] * rng.randrange(5))
            for seq in engine.cancel(queue, *rng.sample(expected, len(expected) // 3)):
                expected.remove(seq)
            if rng.random() < 0.2:
                clock.advance(60)
                engine.maintenance.recount()
                engine.maintenance.run_once()
            assert seqs(engine.peek(queue, 999)) == expected
            assert seqs(engine.reader.iter_messages(queue.id)) == expected
        stop(engine)
    with open_test_engine(path, clock) as engine:
        for name, expected in stored.items():
            assert seqs(engine.claim(engine.group(engine.queue(name)), 999)) == expected


@pytest.mark.parametrize("copy", ["backup", "salvage"])
def test_copy_of_a_database_with_gaps_has_every_message(path, tmp_path, clock, copy):
    with open_test_engine(path, clock) as engine:
        expected = [fill(engine), engine.put(engine.queue("small"), b"x")]
    with open_test_engine(path, clock) as engine:
        small = engine.queue("small")
        expected.append(engine.put(small, b"x"))
        if copy == "backup":
            engine.backup(tmp_path / "copy.db")
        else:  # a valid gap around the messages, as around rows that salvage finds on free pages
            engine.store.commit([SaveGaps({small.id: [(0, expected[-1])]})])
        die(engine)
    if copy == "salvage":
        salvage(path, tmp_path / "copy.db")
    with open_test_engine(tmp_path / "copy.db", clock) as engine:
        small = engine.queue("small")
        expected.append(engine.put(small, b"x"))
        assert seqs(engine.claim(engine.group(small), 9)) == expected
