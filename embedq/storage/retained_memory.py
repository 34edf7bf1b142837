"""An in-memory store that stays readable after its broker has stopped."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import TypeVar

from embedq.clock import Clock, SystemClock
from embedq.errors import StoreClosed
from embedq.ids import MessageIds
from embedq.storage.memory import MemoryStore
from embedq.storage.read.readonly import ReadOnlyStore

T = TypeVar("T")


class RetainedMemoryStore(MemoryStore):
    """An in-memory store that keeps its contents after `close`, until it is garbage collected."""

    def close(self, *, clean: bool) -> None:
        """Refuse further operations, except `read_retained`."""
        del clean
        with self._mutex:
            self.stop(StoreClosed("the in-memory store is closed"))

    def read_retained(self, query: Callable[[sqlite3.Connection], T]) -> T:
        """Run a query, even if the store is closed."""
        with self._mutex:
            return query(self.connection)


class MemoryReader(ReadOnlyStore):
    """A read-only view of a closed in-memory store."""

    def __init__(self, store: RetainedMemoryStore, clock: Clock | None) -> None:
        self._store = store
        self._clock = clock or SystemClock()
        self.path = ":memory:"
        self.meta = {"epoch": store.epoch}
        self.ids = MessageIds(store.key)

    def _read(self, query: Callable[[sqlite3.Connection], T]) -> T:
        return self._store.read_retained(query)

    def signature(self) -> tuple[int, ...]:
        """Return a constant, because the store no longer changes."""
        return ()
