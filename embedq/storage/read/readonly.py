"""Read-only access and offline statistics for a database that may have a running host.

Each query sees one snapshot. A file without a WAL is read without creating auxiliary files, and is
read again if a writer started in the meantime.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from embedq.clock import Clock, SystemClock
from embedq.errors import InvalidOption, NotAnEmbedqFile, StoreCorrupt
from embedq.ids import MessageIds
from embedq.policy import QueuePolicy
from embedq.storage import schema, statements as sql
from embedq.storage.backup import BackupReport, backup
from embedq.storage.connection import open_immutable, open_reader, translate_error
from embedq.storage.read import queries
from embedq.storage.read.legacy import emulate_current_format
from embedq.storage.rows import DeadRow, GroupRow, QueueRow, Stored

T = TypeVar("T")

_IMMUTABLE_READ_TRIES: Final = 3
_Signature = tuple[int, ...]


class ReadOnlyStore:
    """A read-only view of a database file, for processes other than the host.

    The constructor raises InvalidOption if the file does not exist. Reads can raise
    NotAnEmbedqFile, SchemaTooNew, StoreCorrupt, StoreBusy or StoreFailed.
    """

    def __init__(self, path: str | os.PathLike[str], clock: Clock | None = None) -> None:
        real = Path(os.path.realpath(path))
        if not real.is_file():
            raise InvalidOption(
                f"database file {real} does not exist",
                hint="check the path, or put a message to create the file",
                argument="path",
            )
        self.path = str(real)
        self._file = real
        self._wal_path = real.with_name(f"{real.name}-wal")
        self._clock = clock or SystemClock()
        self.meta: dict[str, Any] = self.read(self._identify)
        key = self.meta.get("store_key")
        if not isinstance(key, bytes):
            raise StoreCorrupt(f"{self.path}: the store key is missing")
        self.ids = MessageIds(key)

    def _identify(self, connection: sqlite3.Connection) -> dict[str, Any]:
        if schema.version_of(connection, self.path) == 0:
            raise NotAnEmbedqFile(
                f"{self.path} is empty: it has not been opened as a store yet",
                hint="put a message into it first",
            )
        return dict(connection.execute("SELECT key, value FROM meta").fetchall())

    def now_ms(self) -> int:
        """Return the wall clock in milliseconds."""
        return int(self._clock.time() * 1000)

    # --------------------------------------------------------------------------- reading

    def read(self, query: Callable[[sqlite3.Connection], T]) -> T:
        """Run `query` on one snapshot. A long query delays the checkpoints of a running host."""
        try:
            return self._read(query)
        except sqlite3.Error as error:
            raise self._translate(error) from error
        except UnicodeDecodeError as error:
            raise StoreCorrupt(f"{self.path}: stored text is not valid UTF-8") from error

    def _read(self, query: Callable[[sqlite3.Connection], T]) -> T:
        for _ in range(_IMMUTABLE_READ_TRIES):
            before = self._signature()
            if before[0]:
                break
            with closing(open_immutable(self._file)) as connection:
                emulate_current_format(connection)
                result = query(connection)
            # Every write goes through the WAL, so an unchanged signature rules out a write.
            if self._signature() == before:
                return result
        return self._read_with_wal(query)

    def _read_with_wal(self, query: Callable[[sqlite3.Connection], T]) -> T:
        with closing(open_reader(self.path)) as connection:
            connection.execute("BEGIN")
            emulate_current_format(connection)
            return query(connection)

    def _signature(self) -> _Signature:
        """Return the WAL size, followed by the inode, size and mtime of the database."""
        try:
            log = self._wal_path.stat().st_size
        except FileNotFoundError:
            log = 0
        found = self._file.stat()
        return (log, found.st_ino, found.st_size, found.st_mtime_ns)

    def signature(self) -> _Signature:
        """Return a value that changes whenever the database is written."""
        try:
            log = self._wal_path.stat().st_mtime_ns
        except FileNotFoundError:
            log = 0
        return (*self._signature(), log)

    def _translate(self, error: sqlite3.Error) -> Exception:
        if getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_NOTADB:
            return NotAnEmbedqFile(
                f"{self.path} is not an SQLite database, or its first page is damaged",
                hint="check the path; if this was an embedq database, run `embedq salvage`",
            )
        return translate_error(error, self.path)

    # ------------------------------------------------------------------------- queries

    def catalogue(self) -> tuple[list[QueueRow], list[GroupRow]]:
        """Return the queues and groups with their last saved counts."""
        return self.read(lambda db: queries.catalogue(db, 0, QueuePolicy.decode))

    def range(self, queue: int, after: int, limit: int) -> list[Stored]:
        """Return messages of a queue in seq order, whatever their state."""
        return self.read(lambda db: queries.message_range(db, queue, after, limit))

    def dead(self, queue: int, after: int, limit: int) -> list[DeadRow]:
        """Return a queue's dead letters with an id above `after`, oldest first."""
        return self.read(lambda db: queries.dead(db, queue, after, limit))

    def dead_letter(self, seq: int, group: int) -> DeadRow | None:
        """Return one dead letter."""
        return self.read(lambda db: queries.dead_letter(db, seq, group))

    def quick_check(self, limit: int = 10) -> list[str]:
        """Return the errors found by `PRAGMA quick_check`."""
        sql = f"PRAGMA quick_check({int(limit)})"
        found = self.read(lambda db: [row[0] for row in db.execute(sql)])
        return [] if found == ["ok"] else found

    # ---------------------------------------------------------------------------- backup

    def backup(
        self,
        target: str | os.PathLike[str],
        *,
        overwrite: bool = False,
        progress: Callable[[int, int], object] | None = None,
    ) -> BackupReport:
        """Copy the current snapshot to a new file; see `embedq.storage.backup.backup`.

        A running host can keep writing, but cannot reset its WAL until the backup finishes.
        """
        try:
            with closing(self._open_for_backup()) as connection:
                # An unfinished statement holds the snapshot, so the host's commits do not restart
                # the copy.
                held = connection.execute("SELECT key FROM meta")
                held.fetchone()
                with closing(held):
                    return backup(
                        connection,
                        _NoLock(),
                        target,
                        overwrite=overwrite,
                        progress=progress,
                        clock=self._clock,
                    )
        except sqlite3.Error as error:
            raise self._translate(error) from error

    def _open_for_backup(self) -> sqlite3.Connection:
        # A WAL reader must create files. If the folder is read-only, no host can be running.
        if self._signature()[0] == 0 and not os.access(self._file.parent, os.W_OK):
            return open_immutable(self._file)
        return open_reader(self.path)


class _NoLock:
    """A no-op lock for a connection that is not shared."""

    def acquire(self) -> bool:
        return True

    def release(self) -> None:
        return


def sqlite_version() -> tuple[int, ...]:
    """Return the version of the SQLite library that this Python uses."""
    return sqlite3.sqlite_version_info


#: Messages counted per snapshot. This limits the delay of checkpoints to about 0.25 s.
SPAN: Final = 200_000

_OPEN: Final = (
    "SELECT grp,epoch=?,count(*),min(started) FROM delivery WHERE ended IS NULL GROUP BY 1,2"
)
#: Uses msg_due and delivery_due.
_DELAYED: Final = (
    "SELECT g.id,count(*) FROM consumer_group g JOIN msg ON msg.queue=g.queue "
    "WHERE msg.due IS NOT NULL AND msg.due>? AND msg.seq>g.floor "
    "AND NOT EXISTS (SELECT 1 FROM delivery d WHERE d.seq=msg.seq AND d.grp=g.id) GROUP BY g.id"
)
_RETRIES: Final = (
    "SELECT g.id,count(*) FROM consumer_group g JOIN delivery d ON d.grp=g.id "
    "WHERE d.due IS NOT NULL AND d.due>? GROUP BY g.id"
)
_OLDEST: Final = (
    "SELECT put_at FROM msg NOT INDEXED WHERE queue=? AND seq>? AND seq<=? "
    "AND NOT EXISTS (SELECT 1 FROM delivery d "
    "WHERE d.seq=msg.seq AND d.grp=? AND d.outcome>=10) ORDER BY seq LIMIT 1"
)
_OLDEST_STORED: Final = "SELECT put_at FROM msg NOT INDEXED WHERE queue=? ORDER BY seq LIMIT 1"
#: Whether each of the first messages of a queue has a delivery.
_FIRST: Final = (
    "SELECT EXISTS (SELECT 1 FROM delivery d WHERE d.seq=msg.seq) FROM msg NOT INDEXED "
    "WHERE queue=? AND seq<=? ORDER BY seq LIMIT ?"
)
#: Counting of stranded messages stops at this number.
STRANDED_MAX: Final = 10_000
_LAST: Final = "SELECT max(seq) FROM msg"


@dataclass(slots=True)
class GroupCount:
    """Statistics of one group. Times are wall-clock milliseconds, or None if not applicable.

    `waiting` includes `delayed` and `interrupted` (left open by a dead host). `leased` counts the
    open deliveries of a live host, the oldest of which started at `leased_at`.
    """

    name: str
    waiting: int = 0
    delayed: int = 0
    leased: int = 0
    interrupted: int = 0
    leased_at: int | None = None
    oldest_at: int | None = None


@dataclass(slots=True)
class QueueCount:
    """Statistics of one queue.

    `stored` counts all messages, and `length` those that some group has not settled. `stranded`
    counts, up to STRANDED_MAX, messages that no group will receive because the first group started
    after them.
    """

    name: str
    paused: bool
    policy: QueuePolicy
    stored: int
    length: int
    dead: int
    oldest_at: int | None = None
    stranded: int = 0
    groups: list[GroupCount] = field(default_factory=list)


@dataclass(slots=True)
class OfflineStats:
    """Statistics of all queues at time `at_ms`.

    `exact` is false if the host wrote between counting steps. `saved` is true if the counts were
    saved by a clean shutdown instead of being recomputed.
    """

    at_ms: int
    exact: bool
    saved: bool
    queues: list[QueueCount]


class _Snapshot(NamedTuple):
    """The values read in the first snapshot."""

    queues: list[QueueRow]
    groups: list[GroupRow]
    saved: bool
    dead: dict[int, int]
    open: dict[tuple[int, bool], tuple[int, int]]
    delayed: dict[int, int]
    last: int
    stored: dict[int, int]
    settled: dict[int, int]
    upto: int


def collect_stats(store: ReadOnlyStore, *, alive: bool) -> OfflineStats:
    """Collect statistics. If a host is `alive`, its open deliveries count as leases."""
    now = store.now_ms()
    before = store.signature()
    snapshot = store.read(lambda db: _first_snapshot(db, now))
    complete = snapshot.saved or _add_rest(store, snapshot)
    queues = []
    for row in snapshot.queues:
        groups = [group for group in snapshot.groups if group.queue == row.id]
        queues.append(_queue(store, snapshot, row, groups, alive=alive))
    exact = complete or store.signature() == before
    return OfflineStats(now, exact, snapshot.saved, queues)


def _first_snapshot(db: sqlite3.Connection, now: int) -> _Snapshot:
    meta = dict(db.execute("SELECT key, value FROM meta WHERE typeof(value)='integer'").fetchall())
    queues, groups = queries.catalogue(db, 0, QueuePolicy.decode)
    saved = bool(meta.get("clean"))
    last = db.execute(_LAST).fetchone()[0] or 0
    if saved:
        stored = {row.id: row.stored for row in queues}
        settled = {row.id: row.settled for row in groups}
        dead = {row.id: row.dead for row in queues}
        upto = last
    else:
        tally = queries.tally(db, groups, 0, SPAN)
        stored, settled, upto = dict(tally.stored), dict(tally.settled), tally.upto
        dead = dict(db.execute(sql.DEAD_COUNTS).fetchall())
    opened = db.execute(_OPEN, (meta.get("epoch"),)).fetchall()
    delayed: dict[int, int] = {}
    for statement in (_DELAYED, _RETRIES):
        for group, count in db.execute(statement, (now,)):
            delayed[group] = delayed.get(group, 0) + count
    return _Snapshot(
        queues,
        groups,
        saved,
        dead,
        {
            (group, bool(current_epoch)): (count, first)
            for group, current_epoch, count, first in opened
        },
        delayed,
        last,
        stored,
        settled,
        upto,
    )


def _add_rest(store: ReadOnlyStore, snapshot: _Snapshot) -> bool:
    """Add the messages that the first snapshot did not count. Return True if there were none."""
    after, complete = snapshot.upto, True
    while after < snapshot.last:
        complete = False
        tally = store.read(
            lambda db, after=after: queries.tally(db, snapshot.groups, after, SPAN)  # type: ignore[misc]
        )
        if tally.upto == after:
            break
        after = tally.upto
        for total, part in ((snapshot.stored, tally.stored), (snapshot.settled, tally.settled)):
            for number, count in part.items():
                total[number] = total.get(number, 0) + count
    return complete


def _queue(
    store: ReadOnlyStore,
    snapshot: _Snapshot,
    row: QueueRow,
    groups: list[GroupRow],
    *,
    alive: bool,
) -> QueueCount:
    stored = snapshot.stored.get(row.id, 0)
    settled = [snapshot.settled.get(group.id, 0) for group in groups]
    retained = row.policy.retain_ms is not None and bool(groups)
    found = QueueCount(
        row.name,
        row.paused,
        row.policy,
        stored,
        stored - min(settled) if retained else stored,
        snapshot.dead.get(row.id, 0),
    )
    for group, done in zip(groups, settled, strict=True):
        leased, since = snapshot.open.get((group.id, True), (0, None)) if alive else (0, None)
        left = sum(
            count
            for (number, current_epoch), (count, _) in snapshot.open.items()
            if number == group.id and not (alive and current_epoch)
        )
        count = GroupCount(
            group.name,
            max(0, stored - done - leased),
            snapshot.delayed.get(group.id, 0),
            leased,
            left,
            since,
        )
        if stored > done:
            count.oldest_at = _oldest(store, group, snapshot.last)
        found.groups.append(count)
    if groups and min(settled) > 0:
        lowest: int = min(each.floor for each in groups)
        found.stranded = _stranded(store, row.id, lowest)
    if groups:
        ages = [group.oldest_at for group in found.groups if group.oldest_at is not None]
        found.oldest_at = min(ages, default=None)
    elif stored:
        first = store.read(lambda db: db.execute(_OLDEST_STORED, (row.id,)).fetchone())
        found.oldest_at = first[0] if first else None
    return found


def _stranded(store: ReadOnlyStore, queue: int, floor: int) -> int:
    """Count the leading messages that are below every group's floor and have no delivery."""
    if not floor:
        return 0
    window = (queue, floor, STRANDED_MAX)
    rows = store.read(lambda db: db.execute(_FIRST, window).fetchall())
    delivered_at = [number for number, (delivered,) in enumerate(rows) if delivered]
    return delivered_at[0] if delivered_at else len(rows)


def _oldest(store: ReadOnlyStore, group: GroupRow, last: int) -> int | None:
    after = group.floor
    while after < last:
        window = (group.queue, after, after + SPAN, group.id)
        row = store.read(lambda db, window=window: db.execute(_OLDEST, window).fetchone())  # type: ignore[misc]
        if row is not None:
            oldest: int = row[0]
            return oldest
        after += SPAN
    return None
