"""The file store's handling of SQLite errors, full disks and invalid values."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from embedq.broker.host import open_engine
from embedq.errors import (
    EmbedqError,
    GroupNotFound,
    StorageError,
    StoreBusy,
    StoreCorrupt,
    StoreFailed,
    StoreFull,
)
from embedq.policy import QueuePolicy
from embedq.storage.ops import Ack, DeclareGroup, DeclareQueue, Pause, PutRows, Start
from embedq.storage.sqlite import SqliteStore
from tests.conformance.scenario import plain, row
from tests.storage.faults import error_of, fail_at, opened, put, seqs


@pytest.fixture
def store(path: Path) -> Iterator[SqliteStore]:
    one = opened(path)
    one.commit([DeclareQueue("orders", QueuePolicy()), DeclareGroup(1, "default", 0)])
    yield one
    one.close(clean=False)


@pytest.mark.parametrize("statement", ["BEGIN", "INSERT INTO msg", "COMMIT"])
@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (sqlite3.SQLITE_IOERR_FSYNC, StoreFailed),
        (sqlite3.SQLITE_READONLY, StoreFailed),
        (sqlite3.SQLITE_CORRUPT, StoreCorrupt),
    ],
)
def test_io_error_stops_the_store(
    store: SqliteStore, statement: str, code: int, expected: type[StorageError]
) -> None:
    fail_at(store, statement, error_of(code))
    with pytest.raises(expected, match="planted") as first:
        store.commit([plain(1, b"a")])
    assert store.stopped is first.value
    for act in (
        lambda: store.commit([]),
        lambda: put(store),
        store.catalogue,
        lambda: store.range(1, 0, 9),
        store.begin_tally,
        store.settle_interrupted,
    ):
        with pytest.raises(expected) as later:
            act()
        assert later.value is not first.value
        assert str(later.value) == str(first.value)
    assert not store.checkpoint()
    store.compact(10)
    store.check_health()


def test_error_in_the_put_fast_path_stops_the_store(store: SqliteStore) -> None:
    fail_at(store, "INSERT INTO msg", error_of(sqlite3.SQLITE_IOERR_WRITE))
    with pytest.raises(StoreFailed):
        put(store)
    assert isinstance(store.stopped, StoreFailed)


def test_first_stop_reason_is_kept(store: SqliteStore) -> None:
    store.stop(StoreFailed("first"))
    store.stop(StoreCorrupt("second"))
    with pytest.raises(StoreFailed, match="first"):
        put(store)


@pytest.mark.parametrize(
    ("error", "expected", "message"),
    [
        (error_of(sqlite3.SQLITE_BUSY), StoreBusy, "another program"),
        (error_of(sqlite3.SQLITE_LOCKED), StoreBusy, "another program"),
        (MemoryError(), StoreBusy, "memory"),
        (error_of(sqlite3.SQLITE_CONSTRAINT, sqlite3.IntegrityError), StorageError, "refused"),
        (OverflowError("int too large"), StorageError, "cannot be stored: int too large"),
        (GroupNotFound("as it is"), GroupNotFound, "as it is"),
    ],
)
def test_transient_error_does_not_stop_the_store(
    store: SqliteStore, error: Exception, expected: type[EmbedqError], message: str
) -> None:
    fail_at(store, "COMMIT", error)
    with pytest.raises(expected, match=message) as caught:
        store.commit([plain(1, b"a")])
    assert type(caught.value) is expected
    assert store.stopped is None
    assert put(store) > 0
    assert len(seqs(store)) == 1


def test_external_transaction_causes_store_busy(store: SqliteStore, path: Path) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        for act in (lambda: put(store), lambda: store.commit([Pause(1, paused=True)])):
            with pytest.raises(StoreBusy) as caught:
                act()
            assert caught.value.retryable
        other.execute("ROLLBACK")
    assert put(store) > 0


def test_a_value_that_sqlite_cannot_store_fails_alone(store: SqliteStore) -> None:
    with pytest.raises(StorageError, match="cannot be stored"):
        store.commit([plain(1, b"a"), PutRows(1, 0, [row(due=1 << 70)])])
    assert (seqs(store), store.stopped) == ([], None)


def test_automatic_rollback_preserves_the_error(
    store: SqliteStore,
) -> None:
    execute: Any = store.connection.execute

    def full(text: str, *values: Any) -> sqlite3.Cursor:
        if text == "COMMIT":
            execute("ROLLBACK")
            raise error_of(sqlite3.SQLITE_BUSY)
        return execute(text, *values)

    store._execute = full
    with pytest.raises(StoreBusy, match="planted"):
        store.commit([plain(1, b"a")])


@pytest.mark.parametrize("statement", ["ROLLBACK", "SELECT value FROM meta"])
def test_failed_rollback_stops_the_store(store: SqliteStore, statement: str) -> None:
    execute: Any = store.connection.execute

    def broken(text: str, *values: Any) -> sqlite3.Cursor:
        if text == "COMMIT" or text.startswith(statement):
            raise error_of(sqlite3.SQLITE_BUSY)
        return execute(text, *values)

    store._execute = broken
    with pytest.raises(StoreFailed, match="planted"):
        store.commit([Pause(1, paused=True)])
    store._execute = execute
    with pytest.raises(StoreFailed, match="planted"):
        store.commit([])


def test_failed_commit_reverts_the_catalogue(store: SqliteStore) -> None:
    fail_at(store, "COMMIT", error_of(sqlite3.SQLITE_BUSY))
    with pytest.raises(StoreBusy):
        store.commit([DeclareQueue("mail", QueuePolicy()), DeclareGroup(1, "audit", 0)])
    queues, groups = store.catalogue()
    assert ([q.name for q in queues], [g.name for g in groups]) == (["orders"], ["default"])
    put(store)
    store.commit([Start(1, 1, None, 1, [store.last_seq], []), ack := Ack(1, 2, [store.last_seq])])
    assert ack.removed == 1  # the only group, again


def test_ack_on_a_full_disk_releases_the_ballast(store: SqliteStore) -> None:
    store.space.refresh()
    ballast = store.files.ballast_path
    assert ballast.exists()
    seq = put(store)
    store.commit([Start(1, 1, None, 1, [seq], [])])
    failed = fail_at(store, "COMMIT", error_of(sqlite3.SQLITE_FULL))
    ack = Ack(1, 2, [seq])
    store.commit([ack])
    assert (ack.removed, seqs(store), failed) == (1, [], ["COMMIT"])
    assert not ballast.exists()
    with pytest.raises(StoreFull, match="puts are refused"):
        put(store)  # refused until space is available
    store.space.refresh()
    assert put(store) > seq
    assert store.stopped is None


@pytest.mark.parametrize("ballast", [True, False])
def test_persistently_full_disk_raises(store: SqliteStore, *, ballast: bool) -> None:
    if ballast:
        store.space.refresh()
    failed = fail_at(store, "COMMIT", error_of(sqlite3.SQLITE_FULL), times=99)
    with pytest.raises(StoreFull, match="the disk is full"):
        store.commit([Pause(1, paused=True)])
    assert len(failed) == 1 + ballast
    assert store.stopped is None
    assert not store.files.ballast_path.exists()


def test_put_does_not_release_the_ballast(store: SqliteStore) -> None:
    store.space.refresh()
    fail_at(store, "COMMIT", error_of(sqlite3.SQLITE_FULL), times=2)
    for batch in ([plain(1, b"a")], [PutRows(1, 0, [row()]), Pause(1, paused=True)]):
        with pytest.raises(StoreFull):
            store.commit(batch)
    assert store.files.ballast_path.exists()


def test_full_database_refuses_puts_without_stopping(store: SqliteStore) -> None:
    (pages,) = store.connection.execute("PRAGMA page_count").fetchone()
    store.connection.execute(f"PRAGMA max_page_count={pages}")
    with pytest.raises(StoreFull):
        store.put(plain(1, bytes(90_000)))
    assert store.stopped is None
    store.connection.execute("PRAGMA max_page_count=1000000")
    assert put(store) > 0


def test_checkpoint_is_retried_after_releasing_the_ballast(
    store: SqliteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.space.refresh()
    there = []

    def full(_log: object) -> bool:
        there.append(store.files.ballast_path.exists())
        raise error_of(sqlite3.SQLITE_FULL)

    with monkeypatch.context() as patched:
        patched.setattr(type(store._wal), "checkpoint", full)
        assert not store.checkpoint()
    assert there == [True, False]
    assert store.stopped is None
    assert store.checkpoint()


@pytest.mark.parametrize(
    ("code", "stops"),
    [
        (sqlite3.SQLITE_BUSY, False),
        (sqlite3.SQLITE_IOERR_FSYNC, True),
        (sqlite3.SQLITE_CORRUPT, True),
    ],
)
def test_checkpoint_error_stops_the_store_unless_busy(
    store: SqliteStore, monkeypatch: pytest.MonkeyPatch, code: int, *, stops: bool
) -> None:
    def fail(_log: object) -> bool:
        raise error_of(code)

    monkeypatch.setattr(type(store._wal), "checkpoint", fail)
    assert not store.checkpoint()
    assert (store.stopped is not None) == stops


def test_checkpoint_runs_after_enough_writes(store: SqliteStore) -> None:
    checkpoints = store.wal.checkpoints
    for _ in range(50):
        op = plain(1, bytes(4096 * 20))
        if store.put(op):
            store.after_commit()
    assert store.wal.checkpoints > checkpoints
    assert store.wal.blocked == 0


@pytest.mark.parametrize("statement", ["ROLLBACK", "SELECT value FROM meta"])
@pytest.mark.parametrize("kind", [TimeoutError, ValueError, KeyboardInterrupt])
def test_second_signal_exception_during_rollback_does_not_stop_the_store(path, statement, kind):
    with open_engine(path, maintenance=False) as engine:
        store, queue = engine.store, engine.queue("q")
        execute = store._execute

        def interrupted(text, *values):
            if text == "COMMIT":
                raise TimeoutError
            if text.startswith(statement):
                raise kind
            return execute(text, *values)

        store._execute = interrupted
        for _ in range(2):  # the second call is interrupted while it recovers from the first
            with pytest.raises(kind):
                engine.put_many(queue, [b"interrupted"] * 5)
        store._execute = execute
        engine.put(queue, b"stored")
        assert [row.body for row in store.range(queue.id, 0, 100)] == [b"stored"]


def test_idle_maintenance_does_not_commit_an_interrupted_transaction(store):
    store.connection.execute("INSERT INTO meta VALUES ('large', zeroblob(100000))")
    store.connection.execute("BEGIN IMMEDIATE")
    store.connection.execute("DELETE FROM meta WHERE key='large'")
    store.compact(10)
    store.settle_interrupted()
    assert store._meta("large") is not None
