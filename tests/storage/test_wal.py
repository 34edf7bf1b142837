"""Checkpoint scheduling, and backoff while readers block checkpoints."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from embedq.clock import VirtualClock
from embedq.storage.connection import open_reader, open_writer
from embedq.storage.disk.wal import WriteAheadLog

EACH = 100
SMALL, LARGE = 10, 1  # commit counts: many small commits, or one large one


@pytest.fixture
def connection(path: Path) -> Iterator[sqlite3.Connection]:
    with closing(
        open_writer(str(path), durability="normal", page_size=4096, busy_timeout_s=0)
    ) as opened:
        opened.execute("CREATE TABLE t(a)")
        opened.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        yield opened


@pytest.fixture
def log(connection: sqlite3.Connection, clock: VirtualClock) -> WriteAheadLog:
    return WriteAheadLog(connection, EACH, clock)


def write(connection: sqlite3.Connection, pages: int) -> None:
    connection.execute("INSERT INTO t VALUES (zeroblob(?))", (4096 * pages,))


def due_at(log: WriteAheadLog, clock: VirtualClock, seconds: float, commits: int) -> int:
    """Return the page count at which a checkpoint is due, given the seconds per 100 pages."""
    while True:
        clock.advance(seconds / 10)
        log.written += EACH // 10
        log.commits += commits
        if log.is_due():
            return log.written


def test_steady_load_uses_the_base_interval(log: WriteAheadLog, clock: VirtualClock) -> None:
    assert due_at(log, clock, seconds=1, commits=SMALL) == EACH


@pytest.mark.parametrize("following", [1, 50_000])
def test_checkpoint_after_a_long_commit_waits_for_one_more_commit(log, following):
    log.add_commit(50_000)
    assert not log.is_due()
    log.add_commit(following)
    assert log.is_due()


def test_checkpoint_after_a_long_commit_is_immediate_if_space_is_short(log):
    log.add_commit(50_000)
    assert log.is_due(ample=False)


def test_burst_uses_ten_times_the_interval(log: WriteAheadLog, clock: VirtualClock) -> None:
    assert due_at(log, clock, seconds=0.01, commits=SMALL) == 10 * EACH


@pytest.mark.parametrize("each", [50, 100, 200])
def test_burst_threshold_is_independent_of_the_interval(
    connection: sqlite3.Connection, clock: VirtualClock, each: int
) -> None:
    log = WriteAheadLog(connection, each, clock)
    assert due_at(log, clock, seconds=0.02, commits=SMALL) == each


def test_large_commits_use_three_times_the_interval(
    log: WriteAheadLog, clock: VirtualClock
) -> None:
    log.written = log.commits = 0
    for _ in range(2):
        log.written += 120
        log.commits += LARGE
        clock.advance(1)
        assert not log.is_due()
    log.written += 120
    log.commits += LARGE
    clock.advance(1)
    assert log.is_due()


@pytest.mark.parametrize(
    ("synchronous", "checkpoints", "commits", "factor"),
    [
        ("FULL", 8, 3, 3),
        ("FULL", 8, 5, 2),
        ("FULL", 8, SMALL, 1),
        ("FULL", 7, 3, 1),
        ("NORMAL", 8, 3, 1),
    ],
)
def test_sustained_load_waits_for_more_commits(
    connection, clock, synchronous, checkpoints, commits, factor
):
    connection.execute(f"PRAGMA synchronous={synchronous}")
    log = WriteAheadLog(connection, EACH, clock)
    for _ in range(checkpoints):
        assert log.checkpoint()
    assert due_at(log, clock, seconds=1, commits=commits) == factor * EACH


def test_checkpoint_is_due_when_a_burst_ends(log: WriteAheadLog, clock: VirtualClock) -> None:
    log.written, log.commits = EACH, 50
    assert not log.is_due()
    clock.advance(60)
    log.written += EACH
    assert log.is_due()


def test_clock_is_not_read_below_the_threshold(log: WriteAheadLog) -> None:
    log._clock = None
    log.written = EACH - 1
    assert not log.is_due()


def test_complete_checkpoint_resets_the_wal(
    log: WriteAheadLog, connection: sqlite3.Connection, path: Path
) -> None:
    write(connection, 20)
    log.written, log.commits = 20, 1
    assert log.checkpoint()
    assert (log.written, log.commits, log.next) == (0, 0, EACH)
    assert (log.health.checkpoints, log.health.blocked) == (1, 0)
    assert log.health.pages >= 20
    size = path.with_name("q.db-wal").stat().st_size
    write(connection, 5)
    assert path.with_name("q.db-wal").stat().st_size == size  # reused, not truncated


def test_blocking_reader_causes_backoff(
    log: WriteAheadLog, connection: sqlite3.Connection, path: Path
) -> None:
    with closing(open_reader(str(path))) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM t").fetchone()
        nexts = []
        for number in range(1, 9):
            write(connection, 3)
            assert not log.checkpoint()
            assert log.health.blocked == number
            nexts.append(log.next // EACH)
        assert nexts == [2, 4, 8, 16, 32, 64, 64, 64]
    write(connection, 3)
    assert log.checkpoint()
    assert (log.health.blocked, log.next) == (0, EACH)


def test_checkpoint_error_propagates(log: WriteAheadLog, connection: sqlite3.Connection) -> None:
    connection.close()
    with pytest.raises(sqlite3.Error):
        log.checkpoint()
    assert log.health.checkpoints == 0
