"""Look into a database that somebody else may have open, without changing anything.

Knows: when a file can be read as it lies there and when only through SQLite's locks.
Does not know: who owns the file (owners.py), what is asked (reads.py, census.py).

Every answer comes from one snapshot. A file without a log is read without leaving anything
beside it, and read again if somebody began to write meanwhile.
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
from embedq.storage import queries, schema, statements as sql
from embedq.storage.backup import BackupReport, backup
from embedq.storage.connection import open_immutable, open_reader, translate_error
from embedq.storage.rows import DeadRow, GroupRow, QueueRow, Stored

T = TypeVar("T")

_STILL_TRIES: Final = 3
_Signature = tuple[int, ...]


class ReadOnlyStore:
    """A database seen from outside. Any number of them may look at once; none is in the way.

    Not for the process that is the host: closing a file read without locks drops its locks.

    Raises InvalidOption when there is no such file; reading raises NotAnEmbedqFile, SchemaTooNew,
    StoreCorrupt, StoreBusy or StoreFailed.
    """

    def __init__(self, path: str | os.PathLike[str], clock: Clock | None = None) -> None:
        real = Path(os.path.realpath(path))
        if not real.is_file():
            raise InvalidOption(
                f"there is no database file {real}",
                hint="correct the path, or put a message: that creates the file",
                argument="path",
            )
        self.path = str(real)
        self._file = real
        self._log = real.with_name(f"{real.name}-wal")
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

    def read(self, question: Callable[[sqlite3.Connection], T]) -> T:
        """Return what `question` answers from one snapshot; keep it short beside a live host."""
        try:
            return self._read(question)
        except sqlite3.Error as error:
            raise self._meaning(error) from error
        except UnicodeDecodeError as error:
            raise StoreCorrupt(f"{self.path}: a text in it is not UTF-8") from error

    def _read(self, question: Callable[[sqlite3.Connection], T]) -> T:
        for _ in range(_STILL_TRIES):
            before = self._signature()
            if before[0]:
                break
            with closing(open_immutable(self._file)) as connection:
                answer = question(connection)
            # Whoever writes needs a log first: no log before and after, and nothing was written.
            if self._signature() == before:
                return answer
        return self._read_beside_log(question)

    def _read_beside_log(self, question: Callable[[sqlite3.Connection], T]) -> T:
        with closing(open_reader(self.path)) as connection:
            connection.execute("BEGIN")
            return question(connection)

    def _signature(self) -> _Signature:
        """Return what changes when somebody writes; the first number is the size of the log."""
        try:
            log = self._log.stat().st_size
        except FileNotFoundError:
            log = 0
        found = self._file.stat()
        return (log, found.st_ino, found.st_size, found.st_mtime_ns)

    def signature(self) -> _Signature:
        """Return a value that is another one once somebody has written."""
        try:
            log = self._log.stat().st_mtime_ns
        except FileNotFoundError:
            log = 0
        return (*self._signature(), log)

    def _meaning(self, error: sqlite3.Error) -> Exception:
        if getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_NOTADB:
            return NotAnEmbedqFile(
                f"{self.path} is not an SQLite database, or its first page is damaged",
                hint="choose another path; if it was embedq's, salvage it into a new file",
            )
        return translate_error(error, self.path)

    # ------------------------------------------------------------------------- questions

    def catalogue(self) -> tuple[list[QueueRow], list[GroupRow]]:
        """Return the queues and groups. Counts and bounds in them are those of the last close."""
        return self.read(lambda db: queries.catalogue(db, 0, QueuePolicy.decode))

    def range(self, queue: int, after: int, limit: int) -> list[Stored]:
        """Return messages of a queue in seq order, whatever their state."""
        return self.read(lambda db: queries.message_range(db, queue, after, limit))

    def dead(self, queue: int, after: int, limit: int) -> list[DeadRow]:
        """Return dead letters of a queue in the order of dying, with id > after."""
        return self.read(lambda db: queries.dead(db, queue, after, limit))

    def dead_letter(self, seq: int, group: int) -> DeadRow | None:
        """Return one dead letter."""
        return self.read(lambda db: queries.dead_letter(db, seq, group))

    def quick_check(self, most: int = 10) -> list[str]:
        """Return what SQLite's quick check finds, an empty list if nothing."""
        sql = f"PRAGMA quick_check({int(most)})"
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
        """Copy the database as it is now into a new file, while a host may go on writing.

        The log of that host is not rewound meanwhile. Raises what storage.backup.backup raises.
        """
        try:
            with closing(self._open_for_backup()) as connection:
                # A statement that is not at its end keeps its snapshot, so that the copy does not
                # begin anew with each commit of the host.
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
            raise self._meaning(error) from error

    def _open_for_backup(self) -> sqlite3.Connection:
        # SQLite makes files beside one that has a log. Where it may not, there is no host either.
        if self._signature()[0] == 0 and not os.access(self._file.parent, os.W_OK):
            return open_immutable(self._file)
        return open_reader(self.path)


class _NoLock:
    """Nobody else uses the onlooker's connection."""

    def acquire(self) -> bool:
        return True

    def release(self) -> None:
        return


def sqlite_version() -> tuple[int, ...]:
    """Return the version of the SQLite library that this Python uses."""
    return sqlite3.sqlite_version_info


#: Messages counted in one snapshot: a quarter of a second at most, so that no log is pinned.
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
#: The first messages of a queue, and whether anybody has ever had them delivered.
_FIRST: Final = (
    "SELECT EXISTS (SELECT 1 FROM delivery d WHERE d.seq=msg.seq) FROM msg NOT INDEXED "
    "WHERE queue=? AND seq<=? ORDER BY seq LIMIT ?"
)
#: Stranded messages are counted up to here: whoever has so many needs no exact number.
STRANDED_MAX: Final = 10_000
_LAST: Final = "SELECT max(seq) FROM msg"


@dataclass(slots=True)
class GroupCount:
    """One group. `waiting` includes `delayed` and `interrupted`.

    `leased`: deliveries of a live host, the oldest begun at `leased_at`; `interrupted`: those
    that a dead host left open. Times are milliseconds of wall clock; None: there is nothing.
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
    """One queue. `length`: messages that some group is not done with; `stored`: all of them.

    `stranded`: messages that no group gets, because they were put before the first one, which
    began at the end; STRANDED_MAX stands for that many or more.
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
    """All queues at `at_ms`.

    `exact`: all numbers are of one moment; else messages were counted in several steps while a
    host went on. `noted`: they are the notes of a clean close.
    """

    at_ms: int
    exact: bool
    noted: bool
    queues: list[QueueCount]


class _Snapshot(NamedTuple):
    """What one snapshot says."""

    queues: list[QueueRow]
    groups: list[GroupRow]
    noted: bool
    dead: dict[int, int]
    open: dict[tuple[int, bool], tuple[int, int]]
    delayed: dict[int, int]
    last: int
    stored: dict[int, int]
    settled: dict[int, int]
    upto: int


def collect_stats(onlooker: ReadOnlyStore, *, alive: bool) -> OfflineStats:
    """Count everything. `alive`: a host owns the file, so that its open deliveries are leases."""
    now = onlooker.now_ms()
    before = onlooker.signature()
    moment = onlooker.read(lambda db: _first(db, now))
    whole = moment.noted or _add_rest(onlooker, moment)
    queues = []
    for row in moment.queues:
        groups = [group for group in moment.groups if group.queue == row.id]
        queues.append(_queue(onlooker, moment, row, groups, alive=alive))
    exact = whole or onlooker.signature() == before
    return OfflineStats(now, exact, moment.noted, queues)


def _first(db: sqlite3.Connection, now: int) -> _Snapshot:
    meta = dict(db.execute("SELECT key, value FROM meta WHERE typeof(value)='integer'").fetchall())
    queues, groups = queries.catalogue(db, 0, QueuePolicy.decode)
    noted = bool(meta.get("clean"))
    last = db.execute(_LAST).fetchone()[0] or 0
    if noted:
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
        noted,
        dead,
        {(group, bool(mine)): (count, first) for group, mine, count, first in opened},
        delayed,
        last,
        stored,
        settled,
        upto,
    )


def _add_rest(onlooker: ReadOnlyStore, moment: _Snapshot) -> bool:
    """Count what comes after the first stretch, up to the end as it was. True: nothing did."""
    after, whole = moment.upto, True
    while after < moment.last:
        whole = False
        tally = onlooker.read(
            lambda db, after=after: queries.tally(db, moment.groups, after, SPAN)  # type: ignore[misc]
        )
        if tally.upto == after:
            break
        after = tally.upto
        for total, part in ((moment.stored, tally.stored), (moment.settled, tally.settled)):
            for number, count in part.items():
                total[number] = total.get(number, 0) + count
    return whole


def _queue(
    onlooker: ReadOnlyStore,
    moment: _Snapshot,
    row: QueueRow,
    groups: list[GroupRow],
    *,
    alive: bool,
) -> QueueCount:
    stored = moment.stored.get(row.id, 0)
    settled = [moment.settled.get(group.id, 0) for group in groups]
    kept = row.policy.retain_ms is not None and bool(groups)
    found = QueueCount(
        row.name,
        row.paused,
        row.policy,
        stored,
        stored - min(settled) if kept else stored,
        moment.dead.get(row.id, 0),
    )
    for group, done in zip(groups, settled, strict=True):
        leased, since = moment.open.get((group.id, True), (0, None)) if alive else (0, None)
        left = sum(
            count
            for (number, mine), (count, _) in moment.open.items()
            if number == group.id and not (alive and mine)
        )
        count = GroupCount(
            group.name,
            max(0, stored - done - leased),
            moment.delayed.get(group.id, 0),
            leased,
            left,
            since,
        )
        if stored > done:
            count.oldest_at = _oldest(onlooker, group, moment.last)
        found.groups.append(count)
    if groups and min(settled) > 0:
        lowest: int = min(each.floor for each in groups)
        found.stranded = _stranded(onlooker, row.id, lowest)
    if groups:
        ages = [group.oldest_at for group in found.groups if group.oldest_at is not None]
        found.oldest_at = min(ages, default=None)
    elif stored:
        first = onlooker.read(lambda db: db.execute(_OLDEST_STORED, (row.id,)).fetchone())
        found.oldest_at = first[0] if first else None
    return found


def _stranded(onlooker: ReadOnlyStore, queue: int, floor: int) -> int:
    """Count the messages at the beginning that are below every group and were never delivered."""
    if not floor:
        return 0
    window = (queue, floor, STRANDED_MAX)
    rows = onlooker.read(lambda db: db.execute(_FIRST, window).fetchall())
    had = [number for number, (delivered,) in enumerate(rows) if delivered]
    return had[0] if had else len(rows)


def _oldest(onlooker: ReadOnlyStore, group: GroupRow, last: int) -> int | None:
    after = group.floor
    while after < last:
        window = (group.queue, after, after + SPAN, group.id)
        row = onlooker.read(lambda db, window=window: db.execute(_OLDEST, window).fetchone())  # type: ignore[misc]
        if row is not None:
            oldest: int = row[0]
            return oldest
        after += SPAN
    return None
