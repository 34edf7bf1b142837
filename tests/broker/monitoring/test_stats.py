"""Statistics: exact counts after a crash, and cost with many queues."""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.monitoring.stats import broker_stats, group_stats, queue_stats
from embedq.message import draft
from tests.broker.support import die, open_test_engine


@pytest.fixture
def killed(tmp_path: Path) -> Iterator[Engine]:
    """The engine after a crash with five messages, one of which was leased."""
    engine = open_engine(tmp_path / "q.db", maintenance=False)
    queue = engine.queue("q")
    engine.group(queue)
    engine.put_many(queue, [b"%d" % n for n in range(5)])
    engine.claim(queue.groups[0])
    engine.writer.close()
    engine.store.close(clean=False)
    engine = open_engine(tmp_path / "q.db", maintenance=False)
    yield engine
    engine.close()


ASKING: dict[str, Callable[[Engine], object]] = {
    "queue": lambda engine: queue_stats(engine, engine.queues["q"]).length,
    "group": lambda engine: group_stats(engine, engine.queues["q"].groups[0]).waiting,
    "broker": lambda engine: broker_stats(engine).queues[0].stored,
}


@pytest.mark.parametrize("what", ASKING)
def test_stats_are_exact_after_a_crash(killed: Engine, what: str) -> None:
    assert not killed.counts_exact
    assert ASKING[what](killed) == 5
    assert killed.counts_exact


def test_concurrent_recounts_apply_one_correction(killed: Engine) -> None:
    begin, barrier = killed.store.begin_tally, threading.Barrier(2)

    def both() -> Callable[[], object]:
        query = begin()

        def counted() -> object:
            barrier.wait(20)
            return query()

        return counted

    killed.store.begin_tally = both
    threads = [threading.Thread(target=killed.maintenance.recount) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20)
    assert killed.queues["q"].stored == 5


def count_steps(engine, call):
    """Return the Python lines and SQLite instructions that `call` executes."""
    steps = Counter()

    def trace(*_):
        steps["python"] += 1
        return trace

    engine.store.connection.set_progress_handler(lambda: steps.update(sqlite=1), 1)
    previous = sys.gettrace()
    sys.settrace(
        lambda frame, *_: trace if frame.f_globals["__name__"].startswith("embedq.") else None
    )
    try:
        call()
    finally:
        sys.settrace(previous)
    return steps.copy()


def many_queues(engine, size):
    queues = [engine.queue(f"q{number}") for number in range(size)]
    for queue in queues[::2]:
        engine.group(queue)
    for queue in queues[: size * 4 // 5]:
        engine.put_many(queue, [b"x"] * 3)
    return engine.admin.stats


def purge_delayed(engine, size):
    queue = engine.queue("q")
    engine.claim(engine.group(queue))
    engine.put_drafts(queue, [draft(b"x", available_at_ms=engine.now_ms() + 1000)] * 3 * size)
    return lambda: engine.admin.purge("q", "default")


@pytest.mark.slow
@pytest.mark.parametrize("prepare", [many_queues, purge_delayed])
def test_cost_is_linear(clock, prepare):
    def cost(size):
        with open_engine(":memory:", clock=clock, maintenance=False) as engine:
            return count_steps(engine, prepare(engine, size))

    small, large = cost(10), cost(100)
    assert 0 < large["python"] <= 11 * small["python"]
    assert 0 < large["sqlite"] <= 11 * small["sqlite"]


def test_oldest_age_follows_the_first_message(engine, queue, clock):
    engine.put(engine.queue("other"), b"x")
    first = engine.put(queue, b"x")
    clock.advance(5)
    second = engine.put(queue, b"x")
    clock.advance(1)
    for seq, age in [(first, 6), (second, 1), (second, None)]:
        assert engine.admin.queue_stats("orders").oldest_s == age
        engine.cancel(queue, seq)


def test_dead_letter_count_is_exact_after_a_crash(engine, queue, group, path, clock):
    engine.put(queue, b"x")
    engine.reject(*engine.claim(group))
    die(engine)
    with open_test_engine(path, clock) as reopened:
        assert reopened.admin.dead_count("orders") == 1
