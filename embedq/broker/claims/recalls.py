"""Recall counters, which tell consumers to release prefetched messages instead of starting them.

The host increments a counter when a claim made now could return different messages, for example
after a pause or a put with a higher priority. A consumer copies the counters before it claims and
compares one of them before each start. Local clients map the same memory, so a recall reaches
every process before the call that caused it returns.
"""

from __future__ import annotations

import mmap
from array import array
from collections.abc import Callable
from typing import Final

from embedq.broker.claims.ready import PRIORITY_LEVELS
from embedq.support.locks import new_rlock

#: Queues share a row if their ids are equal modulo this number, which only causes extra recalls.
_ROWS: Final = 128
#: A row has one counter per priority, a word that is nonzero once the table is retired, and an
#: unused word. The layout is stored data: a host retires the file that a crashed host has left.
SUSPENDED: Final = PRIORITY_LEVELS
_ROW_WORDS: Final = PRIORITY_LEVELS + 2
TABLE_BYTES: Final = 8 * _ROWS * _ROW_WORDS


def retired_table() -> bytes:
    """Return the contents of a table with which no consumer prefetches."""
    return array("Q", [index == SUSPENDED for index in range(_ROW_WORDS)]).tobytes() * _ROWS


class Recalls:
    """The recall counters of all queues, in private or shared memory. Thread-safe."""

    def __init__(self, memory: mmap.mmap | None = None) -> None:
        self._words = memoryview(memory or bytearray(TABLE_BYTES)).cast("Q")
        self._lock = new_rlock()  # a signal handler may call the broker
        #: Called after each recall, possibly under the writer lock.
        self.on_recall: Callable[[], object] = lambda: None

    def row(self, queue_id: int) -> memoryview:
        """Return a live view of a queue's row."""
        start = queue_id % _ROWS * _ROW_WORDS
        return self._words[start : start + _ROW_WORDS]

    def recall(self, queue_id: int, below: int = PRIORITY_LEVELS) -> None:
        """Recall the queue's prefetched messages that have a priority lower than `below`."""
        with self._lock:
            row = self.row(queue_id)
            for priority in range(below):
                row[priority] += 1
        self.on_recall()

    def retire(self) -> None:
        """Recall everything and stop prefetching with this table, because it is being replaced."""
        for queue_id in range(_ROWS):
            with self._lock:
                self.row(queue_id)[SUSPENDED] += 1
            self.recall(queue_id)

    def move_to(self, memory: mmap.mmap) -> None:
        """Continue to count in `memory`, and retire the previous table."""
        with self._lock:
            previous = Recalls()
            previous._words = self._words
            words = memoryview(bytearray(self._words)).cast("Q")
            for index in range(SUSPENDED, len(words), _ROW_WORDS):
                words[index] = 0
            self._words = memoryview(memory).cast("Q")
            self._words[:] = words
            previous.retire()

    def unmap(self) -> None:
        """Switch to retired private counters, so that this object keeps no file mapped."""
        private = Recalls()
        private.retire()
        self._words = private._words
