"""Schedule the checkpoints of the WAL, and verify that it belongs to its database file.

Checkpoints run on the write connection between commits. The WAL is reset but never truncated while
the host runs, because syncing allocated blocks is about 1.5 times faster than appending.

SQLite applies any valid WAL that it finds beside a file. Each host therefore writes a random stamp
to the file's header, as its schema cookie, checkpoints it and records it in the lock file.
A backup has the cookie 1, and a copy of the stopped database has an earlier stamp.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import takewhile
from pathlib import Path
from typing import Final
from urllib.parse import quote

from embedq.clock import Clock
from embedq.errors import StoreCorrupt
from embedq.limits import Limits
from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.storage import statements as sql
from embedq.storage.disk.lockfile import WalStamp, recorded_stamp

_BURST: Final = 10
_BURST_PAGES_S: Final = 8_000  # pages per second
_BULK: Final = 3
_BULK_COMMIT: Final = 16  # pages
_SUSTAINED: Final = 8  # checkpoints
_LONG_COMMIT: Final = 10_000  # pages
_FULL: Final = 2

_BACKUP_COOKIE: Final = 1
_LOWEST_STAMP: Final = 1 << 20
#: Each schema change increments the cookie, for example when Litestream creates its tables.
_SCHEMA_CHANGES: Final = 10_000
#: Each reset of a WAL increments its salt, and a new WAL has a random one.
_RESETS: Final = 1 << 16
_SALT: Final = slice(16, 20)
_COOKIE_OFFSET: Final = 40
_COOKIE: Final = "PRAGMA schema_version"
#: The key in `meta` for the WAL's salt when the last host started.
_SALT_KEY: Final = "wal_salt"
_FIRST_SALT: Final = f"SELECT CAST(total(value) AS INTEGER) FROM meta WHERE key='{_SALT_KEY}'"


def checkpoint_pages(connection: sqlite3.Connection, limits: Limits) -> int:
    """Return the number of pages between checkpoints.

    With synchronous=NORMAL a checkpoint also syncs the WAL, so the interval is shorter.
    """
    return limits.checkpoint_pages if _syncs_commits(connection) else limits.checkpoint_pages // 4


def _syncs_commits(connection: sqlite3.Connection) -> bool:
    return bool(connection.execute("PRAGMA synchronous").fetchone()[0] >= _FULL)


@dataclass(slots=True)
class WalHealth:
    """WAL statistics: its size in `pages`, and the number of consecutive `blocked` checkpoints.

    `oversize` is true if blocked checkpoints let the WAL exceed its limit. `readers` then lists
    the pids of other processes that have the database open.
    """

    pages: int = 0
    blocked: int = 0
    checkpoints: int = 0
    oversize: bool = False
    readers: list[int] = field(default_factory=list)


class WriteAheadLog:
    """Schedules and runs checkpoints. The caller must hold the writer lock.

    A steady load checkpoints every `checkpoint_pages` pages to keep pauses short. Bulk loads gain
    10-40% throughput from longer intervals, so the interval is multiplied by _BURST above
    _BURST_PAGES_S, and by _BULK for large commits.

    A checkpoint adds three syncs, which is significant if it follows few commits, as in a loop of
    `get` and `ack`. The interval is then also extended, until it has `checkpoint_pages` commits
    and at most by _BULK. A short-lived host would lose more time by growing the WAL, so this only
    begins after _SUSTAINED checkpoints. It does not apply with synchronous=NORMAL, where the
    interval limits what a power failure can lose.
    """

    def __init__(
        self, connection: sqlite3.Connection, checkpoint_pages: int, clock: Clock
    ) -> None:
        self._connection = connection
        self._clock = clock
        self.checkpoint_pages = checkpoint_pages
        self._min_commits = checkpoint_pages if _syncs_commits(connection) else 0
        #: The store's estimate of the pages written since the last checkpoint.
        self.written = 0
        self.commits = 0  # since the last checkpoint
        self.next = checkpoint_pages  # the value of `written` at which `is_due` decides again
        self._since = clock.monotonic()
        self._postponed = False
        self.health = WalHealth()

    def add_commit(self, pages: int) -> None:
        """Count a commit.

        After a long commit, the checkpoint waits for the next one. Otherwise, the writers that
        the commit has blocked would also wait for the checkpoint.
        """
        self._postponed = self.written < _LONG_COMMIT <= pages
        self.written += pages
        self.commits += 1

    def is_due(self, *, ample: bool = True) -> bool:
        """Return whether to checkpoint now. It is postponed only if disk space is `ample`."""
        if self.written < self.next:
            return False
        postponed, self._postponed = self._postponed, False
        if postponed and ample:
            return False
        now = self._clock.monotonic()
        burst = self.checkpoint_pages > _BURST_PAGES_S * (now - self._since)
        bulk = self.written >= _BULK_COMMIT * self.commits
        early = self.commits < self._min_commits and self.health.checkpoints >= _SUSTAINED
        factor = _BURST if burst else _BULK if bulk or early else 1
        self._since = now
        if ample and self.written < factor * self.checkpoint_pages:
            self.next = self.written + self.checkpoint_pages
            return False
        return True

    def checkpoint(self) -> bool:
        """Run a PASSIVE checkpoint and return whether it completed.

        After a complete checkpoint the next commit resets the WAL. If this raises an I/O error,
        the state of the database file is unknown and the caller must stop the store.
        """
        busy, pages, copied = self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        complete = not busy and pages == copied
        health = self.health
        health.pages = pages
        health.checkpoints += 1
        health.blocked = 0 if complete else health.blocked + 1
        self.written = self.commits = 0
        # Back off exponentially while a reader blocks checkpoints.
        self.next = self.checkpoint_pages << min(health.blocked, 6)
        self._since = self._clock.monotonic()
        return complete


def write_stamp(connection: sqlite3.Connection, file: Path) -> None:
    """Give the database a new stamp, in the current transaction."""
    stamp = _LOWEST_STAMP + (int.from_bytes(os.urandom(4)) >> 2)
    connection.execute(f"{_COOKIE}={stamp}")
    with suppress(OSError):  # no file descriptor is free
        connection.execute(sql.META_SET, (_SALT_KEY, _salt(Path(f"{file}-wal"))))


def current_stamp(
    connection: sqlite3.Connection, file: Path, *, is_checkpointed: bool
) -> WalStamp | None:
    """Return the value for the lock file, or None if no file descriptor is free."""
    (cookie,) = connection.execute(_COOKIE).fetchone()
    (first_salt,) = connection.execute(_FIRST_SALT).fetchone()
    try:
        earlier = None if is_checkpointed else _read_file(file, _COOKIE)
        salt = _salt(Path(f"{file}-wal"))
        return WalStamp(cookie, salt, earlier, first_salt, _syncs_commits(connection))
    except (OSError, sqlite3.Error):
        return None


def has_foreign_wal(path: str | os.PathLike[str]) -> bool:
    """Return whether the WAL beside a database is known to belong to another file."""
    reserve_standard_descriptors()
    file = Path(os.path.realpath(path))
    wal = Path(f"{file}-wal")
    try:
        # A host that starts or stops between two reads can cause one false result.
        return _is_foreign(file, wal) and _is_foreign(file, wal)
    except (OSError, sqlite3.Error):  # there is no WAL, or opening the database reports the cause
        return False


def refuse_foreign_wal(path: str | os.PathLike[str]) -> None:
    """Raise StoreCorrupt if the WAL beside a database is known to belong to another file."""
    if has_foreign_wal(path):
        file = Path(os.path.realpath(path))
        wal = Path(f"{file}-wal")
        raise StoreCorrupt(
            f"{wal} is the write-ahead log of another database file: {file.name} was replaced "
            "after the log was written",
            hint=f"to use this file, move {wal.name} and {file.name}-shm away; to use the earlier "
            "database, put its file back; nothing was changed",
        )


def _is_foreign(file: Path, wal: Path) -> bool:
    status = wal.stat()
    if not status.st_size:
        return False
    has_record, stamp = recorded_stamp(file)
    if has_record and stamp is None:  # an earlier release, or a host that was starting
        return False
    cookie = _read_file(file, _COOKIE)
    earlier = None if stamp is None else stamp.earlier
    # These cases must not parse the WAL, which grows while a reader blocks checkpoints.
    if not cookie or cookie == earlier or (stamp is not None and _follows(cookie, stamp.cookie)):
        return False
    logged = _logged_cookies(wal, (status.st_ino, status.st_size, status.st_mtime_ns))
    if earlier is not None and cookie in logged:
        return False  # a partial checkpoint can have copied any header in the WAL
    if stamp is not None and (
        stamp.cookie in logged or 0 < _count_resets(stamp.salt, _salt(wal)) < _RESETS
    ):
        return not _has_continued_wal(file, cookie, stamp, logged)
    # The lock file does not describe this WAL. A host writes the header before it changes the
    # stamp, so the WAL has the stamp of its own file unless it has no header.
    is_stamped = bool(logged) and logged[0] >= _LOWEST_STAMP
    return is_stamped and not any(_follows(each, cookie) for each in logged)


def _has_continued_wal(file: Path, cookie: int, stamp: WalStamp, logged: tuple[int, ...]) -> bool:
    """Return whether a file's last host wrote to the WAL after the host of `stamp` had started.

    The lock file is then older than the file and its WAL, or the file's cookie is damaged.
    """
    later = takewhile(lambda each: each != stamp.cookie, reversed(logged))
    if any(_follows(each, cookie) for each in later):
        return True
    if _follows(cookie, _BACKUP_COOKIE):  # a backup has the salt of its source
        return False
    started = _count_resets(stamp.first_salt, _read_file(file, _FIRST_SALT))
    return started < _count_resets(stamp.first_salt, _salt(Path(f"{file}-wal")))


def _count_resets(first_salt: int, salt: int) -> int:
    return (salt - first_salt) % (1 << 32)


def _follows(cookie: int, earlier: int) -> bool:
    return 0 <= cookie - earlier < _SCHEMA_CHANGES


def _read_file(file: Path, query: str) -> int:
    """Return a number from the file itself, without its WAL. An empty file has the cookie 0.

    Closing a descriptor of the file would drop this process's locks, which SQLite avoids.
    """
    uri = f"file:{quote(os.fsencode(file))}?mode=ro&immutable=1"
    with closing(sqlite3.connect(uri, uri=True)) as connection:
        number: int = connection.execute(query).fetchone()[0]
    return number


def _salt(wal: Path) -> int:
    with wal.open("rb") as log:  # SQLite holds no locks on this file
        return int.from_bytes(log.read(_SALT.stop)[_SALT])


@lru_cache(maxsize=4)
def _logged_cookies(wal: Path, _version: object) -> tuple[int, ...]:
    """Return the cookie of each database header that SQLite would read from a WAL, in order."""
    from embedq.storage.fileformat import read_wal  # noqa: PLC0415  # lazy import

    data = wal.read_bytes()
    log = read_wal(data)
    frames = [] if log is None else log.frames[: log.usable_frames]
    offsets = [frame.data + _COOKIE_OFFSET for frame in frames if frame.page == 1]
    return tuple(int.from_bytes(data[at : at + 4]) for at in offsets)
