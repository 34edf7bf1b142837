"""The reader pool reuses connections and never leaves a snapshot open."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from embedq.storage import connection as module, schema
from embedq.storage.connection import ReaderPool, open_writer


@pytest.fixture
def writer(path: Path) -> Iterator[sqlite3.Connection]:
    with closing(
        open_writer(str(path), durability="normal", page_size=4096, busy_timeout_s=0)
    ) as opened:
        schema.migrate(opened, 0)
        yield opened


@pytest.fixture
def readers(writer: sqlite3.Connection, path: Path) -> Iterator[ReaderPool]:
    reader_pool = ReaderPool(str(path))
    yield reader_pool
    reader_pool.close()


def count(connection: sqlite3.Connection) -> int:
    found: int = connection.execute("SELECT count(*) FROM meta").fetchone()[0]
    return found


def add(writer: sqlite3.Connection, key: str) -> None:
    writer.execute("INSERT INTO meta VALUES (?, 1)", (key,))


def pinned(writer: sqlite3.Connection) -> bool:
    """Return whether an open snapshot blocks checkpoints."""
    busy, pages, copied = writer.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
    return bool(busy) or pages != copied


def test_reused_connection_sees_new_data(readers: ReaderPool, writer: sqlite3.Connection) -> None:
    first = readers.run(lambda connection: (connection, count(connection)))
    add(writer, "a")
    second = readers.run(lambda connection: (connection, count(connection)))
    assert first[0] is second[0]
    assert (first[1], second[1]) == (0, 1)


def test_query_sees_one_snapshot(readers: ReaderPool, writer: sqlite3.Connection) -> None:
    def query(connection: sqlite3.Connection) -> tuple[int, int]:
        before = count(connection)
        add(writer, "a")
        return before, count(connection)

    assert readers.run(query) == (0, 0)
    add(writer, "b")
    assert not pinned(writer)


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_failed_query_closes_its_snapshot(
    readers: ReaderPool, writer: sqlite3.Connection, error: type[BaseException]
) -> None:
    failed: list[sqlite3.Connection] = []

    def query(connection: sqlite3.Connection) -> None:
        failed.append(connection)
        count(connection)
        raise error

    with pytest.raises(error):
        readers.run(query)
    add(writer, "a")
    assert not pinned(writer)
    assert readers.run(lambda connection: connection) is not failed[0]
    with pytest.raises(sqlite3.ProgrammingError):
        failed[0].execute("SELECT 1")


def test_concurrent_queries_get_separate_connections_and_the_pool_is_bounded(
    readers: ReaderPool,
) -> None:
    together = threading.Barrier(6)
    used: list[sqlite3.Connection] = []

    def query(connection: sqlite3.Connection) -> None:
        together.wait(20)
        used.append(connection)

    threads = [threading.Thread(target=readers.run, args=(query,)) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20)
    assert len({id(connection) for connection in used}) == 6
    assert len(readers._idle) == module._MAX_IDLE_READERS


def test_snapshot_is_stable_until_closed(readers: ReaderPool, writer: sqlite3.Connection) -> None:
    with closing(readers.snapshot()) as snapshot:
        add(writer, "a")
        assert count(snapshot) == 0
        assert pinned(writer)
        assert readers.run(count) == 1
    assert not pinned(writer)


def test_failed_snapshot_closes_its_connection(tmp_path: Path) -> None:
    empty = tmp_path / "empty.db"
    with closing(sqlite3.connect(empty)) as other:
        other.execute("CREATE TABLE t(a)")
    with pytest.raises(sqlite3.OperationalError, match="no such table"):
        ReaderPool(str(empty)).snapshot()


def test_idle_connections_can_be_dropped_and_closed_ones_are_not_kept(
    readers: ReaderPool, writer: sqlite3.Connection
) -> None:
    before = readers.run(lambda connection: connection)
    readers.drop_idle()
    assert readers.run(lambda connection: connection) is not before
    readers.close()
    last = readers.run(lambda connection: connection)  # a query that races with close
    with pytest.raises(sqlite3.ProgrammingError):
        last.execute("SELECT 1")


def test_a_forked_child_never_touches_the_connections_of_its_parent(readers: ReaderPool) -> None:
    theirs = readers.run(lambda connection: connection)
    readers.forked_in_child()
    assert not readers._idle
    assert theirs.execute("SELECT 1").fetchone() == (1,)
    theirs.close()
