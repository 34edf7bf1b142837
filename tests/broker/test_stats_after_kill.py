"""Numbers that are asked for right after a kill: they are counted first, and only once."""

import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.stats import broker_stats, group_stats, queue_stats


@pytest.fixture
def killed(tmp_path: Path) -> Iterator[Engine]:
    """A host whose last one was killed with five messages, one of them being delivered."""
    engine = open_engine(tmp_path / "q.db", upkeep=False)
    queue = engine.queue("q")
    engine.group(queue)
    engine.put_many(queue, [b"%d" % n for n in range(5)])
    engine.claim(queue.groups[0])
    engine.writer.close()
    engine.store.close(clean=False)
    engine = open_engine(tmp_path / "q.db", upkeep=False)
    yield engine
    engine.close()


ASKING: dict[str, Callable[[Engine], object]] = {
    "queue": lambda engine: queue_stats(engine, engine.queues["q"]).length,
    "group": lambda engine: group_stats(engine, engine.queues["q"].groups[0]).waiting,
    "broker": lambda engine: broker_stats(engine).queues[0].stored,
}


@pytest.mark.parametrize("what", ASKING)
def test_whoever_asks_gets_true_numbers(killed: Engine, what: str) -> None:
    assert not killed.counts_exact
    assert ASKING[what](killed) == 5
    assert killed.counts_exact


def test_nobody_counts_twice(killed: Engine) -> None:
    """The upkeep may be at it while somebody asks: both must not add what they found."""
    begin, met = killed.store.begin_tally, threading.Barrier(2)

    def both() -> Callable[[], object]:
        ask = begin()

        def counted() -> object:
            met.wait(20)
            return ask()

        return counted

    killed.store.begin_tally = both  # type: ignore[method-assign,assignment]
    threads = [threading.Thread(target=killed.maintenance.recount) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20)
    assert killed.queues["q"].stored == 5
