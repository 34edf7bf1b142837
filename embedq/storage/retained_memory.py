"""An in-memory store that stays readable after its broker has stopped."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from embedq.clock import Clock, SystemClock
from embedq.envelope.ids import MessageIds
from embedq.errors import StoreClosed
from embedq.storage.database import Connection
from embedq.storage.memory import MemoryStore
from embedq.storage.read.reader import DatabaseReader

T = TypeVar("T")


class RetainedMemoryStore(MemoryStore):
    """An in-memory store that keeps its contents after `close`, until it is garbage collected."""

    def close(self, *, clean: bool) -> None:
        """Refuse further operations, except those of `reader`."""
        del clean
        with self._mutex:
            self.stop(StoreClosed("the in-memory store is closed"))

    def reader(self, clock: Clock | None) -> DatabaseReader:
        """Return a reader that also works after `close`."""
        return DatabaseReader(self._read_retained, MessageIds(self.key), clock or SystemClock())

    def _read_retained(self, query: Callable[[Connection], T]) -> T:
        with self._mutex:
            return query(self.connection)
