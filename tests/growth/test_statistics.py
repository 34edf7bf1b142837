"""The statistics of another program's ANALYZE do not slow a later backlog down."""

import sqlite3
from contextlib import closing

import pytest

from embedq import Broker, gather
from tests.processes import TIMEOUT_S


def declare(broker):
    @broker.job(name="double")
    def double(number: int) -> int:
        return 2 * number

    @broker.job(name="total")
    def total(count: int) -> int:
        return sum(gather("all", [double.call(number) for number in range(count)]))

    return double, total


def run_script(path, script):
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.executescript(script)


def create_nearly_empty(path):
    broker = Broker(path, durability="normal")
    double, total = declare(broker)
    with broker:
        assert total.enqueue(2).result(TIMEOUT_S) == 2
        double.using(delay="1h").enqueue(0)


def steps_for_backlog(path):
    """Return the thousands of SQLite steps in which the writer runs a backlog."""
    broker = Broker(path, durability="normal")
    double, total = declare(broker)
    calls = [double.call(number) for number in range(1000)] + [total.call(5)] * 100
    handles = broker.jobs.enqueue_many(calls)
    steps = []
    broker.backend.store.connection.set_progress_handler(lambda: steps.append(1), 1000)
    with broker:
        assert [each.result(TIMEOUT_S) for each in handles][-1] == 20
    return len(steps)


@pytest.mark.slow
def test_backlog_takes_no_more_steps_after_analyze(tmp_path):
    plain = tmp_path / "plain.db"
    analyzed = tmp_path / "analyzed.db"
    create_nearly_empty(plain)
    create_nearly_empty(analyzed)
    run_script(analyzed, "ANALYZE")
    assert steps_for_backlog(analyzed) < 1.5 * steps_for_backlog(plain)


def test_statistics_of_other_tables_are_kept(path):
    create_nearly_empty(path)
    run_script(path, "CREATE TABLE note(text UNIQUE); INSERT INTO note VALUES (1),(2); ANALYZE")
    with Broker(path) as broker:
        broker.stats()
    with closing(sqlite3.connect(path)) as db:
        assert db.execute("SELECT tbl,stat FROM sqlite_stat1").fetchall() == [("note", "2 1")]
