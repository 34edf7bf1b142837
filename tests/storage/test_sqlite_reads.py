"""Store reads use the right connection and short snapshots, and translate errors."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from embedq.errors import GroupNotFound, StorageError, StoreClosed, StoreFailed
from embedq.policy import QueuePolicy
from embedq.storage.ops import Ack, DeclareGroup, DeclareQueue, PutRows, SaveState, Start
from embedq.storage.read import queries
from embedq.storage.rows import Load, LoadDue
from embedq.storage.sqlite import SqliteStore
from tests.conformance.scenario import row
from tests.platforms import needs
from tests.storage.faults import error_of, opened, put


@pytest.fixture
def store(path: Path) -> Iterator[SqliteStore]:
    one = opened(path)
    one.commit([DeclareQueue("orders", QueuePolicy()), DeclareGroup(1, "default", 0)])
    yield one
    one.close(clean=False)


#: Reads that use a read-only connection.
READS: dict[str, Callable[[SqliteStore], object]] = {
    "load": lambda store: store.load(Load(1, 0, 0, 99, 9)),
    "load_due": lambda store: store.load_due(LoadDue(1, False, (0, 0), 9)),
    "messages": lambda store: store.messages([1]),
    "range": lambda store: store.range(1, 0, 9),
    "expired": lambda store: store.expired(9, 9),
    "unsettled": lambda store: store.unsettled(1),
    "deliveries": lambda store: store.deliveries(1),
    "dead": lambda store: store.dead(1, 0, 9),
    "dead_letter": lambda store: store.dead_letter(1, 1),
    "begin_tally": lambda store: store.begin_tally()(),
    "session_names": lambda store: store.session_names([1]),
}

#: Reads that use the write connection.
LOCKED_READS: dict[str, Callable[[SqliteStore], object]] = {
    "catalogue": lambda store: store.catalogue(),
    "next_of_key": lambda store: store.next_of_key(1, "k", 0),
    "latest": lambda store: store.latest(1, 1),
    "open_deliveries": lambda store: store.open_deliveries(1, [1]),
}


@pytest.mark.parametrize("name", READS)
def test_snapshot_read_does_not_use_the_write_connection(store: SqliteStore, name: str) -> None:
    put(store)
    statements: list[str] = []
    store.connection.set_trace_callback(statements.append)
    results: list[object] = []
    thread = threading.Thread(target=lambda: results.append(READS[name](store)))
    thread.start()
    thread.join(20)
    assert len(results) == 1
    assert statements == []


@pytest.mark.parametrize("name", LOCKED_READS)
def test_locked_read_sees_uncommitted_changes(store: SqliteStore, name: str) -> None:
    statements: list[str] = []
    store.connection.set_trace_callback(statements.append)
    LOCKED_READS[name](store)
    assert statements != []


@pytest.mark.parametrize("name", [*READS, *LOCKED_READS])
def test_reads_fail_after_close(path: Path, name: str) -> None:
    store = opened(path)
    store.commit([DeclareQueue("orders", QueuePolicy()), DeclareGroup(1, "default", 0)])
    store.close(clean=True)
    with pytest.raises(StoreClosed, match=r"q\.db is closed"):
        (READS | LOCKED_READS)[name](store)


@pytest.mark.parametrize(
    "query",
    [
        pytest.param(lambda store: store.load(Load(7, 0, 0, 9, 9)), id="load"),
        pytest.param(lambda store: store.load_due(LoadDue(7, True, (0, 0), 9)), id="load_due"),
        pytest.param(lambda store: store.next_of_key(7, "k", 0), id="next_of_key"),
        pytest.param(lambda store: store.latest(7, 1), id="latest"),
    ],
)
def test_unknown_group_raises(store: SqliteStore, query: Callable[[SqliteStore], object]) -> None:
    with pytest.raises(GroupNotFound, match="id 7"):
        query(store)


def test_long_load_is_split_into_snapshots(
    store: SqliteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "SPAN", 10)
    store.commit([DeclareQueue("mail", QueuePolicy())])
    store.commit([PutRows(2, 0, [row() for _ in range(35)])])
    put(store, 3)
    reads: list[int] = []
    read = store.read

    def watched(query):
        reads.append(1)
        return read(query)

    monkeypatch.setattr(store, "read", watched)
    chunk = store.load(Load(1, 0, 0, 38, 9))
    assert (chunk.fresh, chunk.after, len(reads)) == ([36, 37, 38], 38, 4)
    reads.clear()
    chunk = store.load(Load(1, 0, 0, 38, 2))
    assert (chunk.fresh, chunk.after) == ([36, 37], 37)
    assert store.load(Load(1, 0, 37, 38, 2)).fresh == [38]


def test_a_load_beyond_the_last_message_ends(store: SqliteStore) -> None:
    put(store)
    assert store.load(Load(1, 0, 5, 3, 9)) == ([], [], 5)
    store.commit([SaveState([], [(1, 9, 1)], exact=False)])
    assert store.load(Load(1, 0, 0, 5, 9)) == ([], [], 5)


def test_io_error_during_a_read_stops_the_store(store: SqliteStore) -> None:
    def broken(_connection: sqlite3.Connection) -> None:
        raise error_of(sqlite3.SQLITE_IOERR_READ)

    with pytest.raises(StoreFailed, match="planted"):
        store.read(broken)
    with pytest.raises(StoreFailed, match="planted"):
        put(store)


def test_invalid_query_does_not_stop_the_store(store: SqliteStore) -> None:
    for query in (store.read, store._query_writer):
        with pytest.raises(StorageError, match="no such table"):
            query(lambda connection: connection.execute("SELECT * FROM lost"))
    assert put(store) > 0


@needs("renaming of open files")
def test_tally_errors_are_translated(store: SqliteStore, path: Path) -> None:
    count = store.begin_tally()
    store._readers.drop_idle()
    path.rename(path.with_name("elsewhere.db"))
    assert count().stored == {}  # its snapshot was open
    with pytest.raises(StoreFailed, match="cannot be opened"):
        store.begin_tally()


def test_tally_uses_the_snapshot_from_its_start(store: SqliteStore) -> None:
    put(store, 3)
    count = store.begin_tally()
    put(store, 2)
    store.commit([Start(1, 1, None, 1, [1], []), Ack(1, 2, [1])])
    assert count().stored == {1: 3}
    with pytest.raises(StorageError, match="closed"):
        count()  # the snapshot is already closed
