"""Schedule WAL checkpoints and identify readers that block them.

Checkpoints run on the write connection between commits. The WAL is reset but never truncated while
the host runs, because syncing allocated blocks is about 1.5 times faster than appending.
"""

from __future__ import annotations

import sqlite3
from dataclasses import dataclass, field
from typing import Final

from embedq.clock import Clock
from embedq.limits import Limits

_BURST: Final = 10
_BURST_PAGES_S: Final = 8_000  # pages per second
_BULK: Final = 3
_BULK_COMMIT: Final = 16  # pages
_SUSTAINED: Final = 8  # checkpoints
_LONG_COMMIT: Final = 10_000  # pages
_FULL: Final = 2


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
