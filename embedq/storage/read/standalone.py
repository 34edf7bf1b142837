"""The base class of the readers that need no host."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from embedq.storage.read.counts import OfflineStats, collect_stats
from embedq.storage.read.reader import DatabaseReader


class StandaloneReader(DatabaseReader, ABC):
    """A reader with its own connections to a database file or to PostgreSQL."""

    #: The real path of the file, or the URL without its password.
    path: str
    #: The `meta` table at the time when the reader was created.
    meta: dict[str, Any]
    #: Whether the database had an earlier format at that time, which the next host migrates.
    needs_migration: bool

    @abstractmethod
    def signature(self) -> object:
        """Return a value that changes whenever the database is written."""

    def counts(self, *, alive: bool) -> OfflineStats:
        """Count the messages of all queues. See `collect_stats`."""
        return collect_stats(self, alive=alive, signature=self.signature)
