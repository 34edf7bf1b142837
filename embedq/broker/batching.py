"""Bulk and background work, divided into commits of a bounded size.

There is one writer, so its longest commit is every caller's worst latency. Such work is therefore
written as a generator. It searches without the writer lock, yields one small task at a time, and
keeps its cursor in local variables. It resumes after that task has been committed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Final

from embedq.broker.core import Core, StoreOnlyTask
from embedq.broker.state import QueueState
from embedq.storage import statements as sql
from embedq.storage.ops.bulk import DeleteRows, RowFilter
from embedq.storage.read import ranges
from embedq.storage.writer import Task

Batches = Iterator[Task]
Work = Callable[[], Batches]

#: The rows that one commit deletes by their keys.
BATCH_ROWS: Final = 500
#: The rows that one commit scans by a range, or deletes along with those.
SCAN_ROWS: Final = 5_000
#: The commits of one clean-up before the maintenance thread turns to its other steps.
BATCHES_PER_PASS: Final = 20
_KEY_PREFIX: Final = "cleanup:"


def run_batches(engine: Core, batches: Batches, limit: int | None = None) -> bool:
    """Commit the next `limit` tasks, or all. Return whether the work is finished."""
    count = 0
    for task in islice(batches, limit):
        engine.writer.run(task)
        count += 1
    return count != limit


def delete_rows(engine: Core, selection: RowFilter, value: object) -> Batches:
    """Delete the rows that a filter selects with the parameter `value`."""
    while rows := engine.store.query(partial(selection.select, value=value, limit=BATCH_ROWS)):
        yield StoreOnlyTask(DeleteRows(selection, rows))
        if len(rows) < BATCH_ROWS:
            return  # otherwise, a steady supply of new rows would never let it end


def seq_ranges(engine: Core, queue: QueueState, after: int, upto: int) -> Iterator[ranges.Range]:
    """Yield short ranges that contain all messages of a queue in (after, upto]."""
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()  # the spans now include every message up to `upto`
    while spans := ranges.spans_between(
        queue.gaps, max(after, queue.floor), min(upto, queue.last)
    ):
        first = engine.store.query(partial(ranges.first_within, queue=queue.id, spans=spans))
        if first is None:
            return
        after = min(first[0] - 1 + SCAN_ROWS, *(high for _, high in spans if high >= first[0]))
        yield first[0] - 1, after


class CleanupState:
    """The due times and cursors of clean-ups. They are stored with the counts."""

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._values: dict[str, int] = {}
        #: The values that this host has set, by their key in `meta`.
        self.changed: dict[str, int] = {}

    def get(self, name: str, default: int = 0) -> int:
        """Return a value, which an earlier host may have stored."""
        if name not in self._values:
            key = (_KEY_PREFIX + name,)
            row = self._engine.store.query(lambda db: db.execute(sql.META_GET, key).fetchone())
            self._values[name] = row[0] if row and type(row[0]) is int else default
        return self._values[name]

    def set(self, name: str, value: int) -> None:
        """Change a value."""
        if value != self.get(name):
            self._values[name] = value
            self.changed = self.changed | {_KEY_PREFIX + name: value}  # the writer may be reading


class Cleanup:
    """Background work that starts again `every_ms` after it has finished."""

    def __init__(
        self, engine: Core, state: CleanupState, name: str, start: Work, every_ms: int = 0
    ) -> None:
        self._engine = engine
        self._state = state
        self._start = start
        self._every_ms = every_ms
        self._key = f"due:{name}"
        self._first_due = engine.now_ms() + every_ms if engine.store.epoch == 1 else 0
        #: The rest of the work, if the latest `run` has reached its limit.
        self.remaining: Batches | None = None

    def run(self) -> None:
        """Commit the next batches if the work is due. After an error, it starts again."""
        engine, every = self._engine, self._every_ms
        batches, self.remaining = self.remaining, None
        # A due time that is further ahead than the interval means that the clock was set back.
        if every and 0 < self._state.get(self._key, self._first_due) - engine.now_ms() <= every:
            return
        batches = batches or self._start()
        if not run_batches(engine, batches, BATCHES_PER_PASS):
            self.remaining = batches
        elif every:
            self._state.set(self._key, engine.now_ms() + every)
