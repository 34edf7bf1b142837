"""An in-memory index of dead letters by error group.

A group is a fingerprint, subdivided by job, consumer group, reason, normalized message and
underlying cause. It is computed from the stored error, so it does not depend on the release that
stored the dead letter.

Dead letters are immutable and their numbers only increase, so each one is read only once.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import lru_cache
from hashlib import sha256
from heapq import merge
from typing import Final, NamedTuple

import msgspec

from embedq.access.records import DeadCause, DeadRow
from embedq.access.view import StoreView
from embedq.envelope.lifecycle import Reason
from embedq.message import AttemptRecord, ErrorInfo
from embedq.support.fingerprints import LENGTH, error_location, fingerprint, normalize_message
from embedq.support.locks import new_lock
from embedq.support.spark_errors import is_spark_type
from embedq.web.error_causes import cause_key

#: The number of new dead letters that one page request may index.
INDEX_BUDGET: Final = 5000
_READ_BATCH: Final = 500
_error_location = lru_cache(maxsize=256)(error_location)
_decode_attempts = msgspec.msgpack.Decoder(list[AttemptRecord]).decode


def last_error(row: DeadCause | DeadRow) -> ErrorInfo:
    """Return the error of the last attempt or, if there is none, the reason and the detail."""
    try:
        error = _decode_attempts(row.attempts or b"")[-1].error
    except (msgspec.MsgspecError, ValueError, IndexError):
        error = None
    return error or ErrorInfo(row.reason, row.detail)


def rejection_reason(row: DeadCause | DeadRow, error: ErrorInfo) -> str:
    """Return the reason of a rejection, or "" if it is the message of the last error.

    They differ after `raise Reject(reason) from error`, and after a rejection by id.
    """
    return row.detail if row.reason == Reason.REJECTED and row.detail != error.message else ""


def fingerprint_of(row: DeadCause | DeadRow) -> str:
    """Return the same fingerprint that the Spark `triage` pipeline reports."""
    error = last_error(row)
    # Outside Spark, the message is ignored if there are frames. Omitting it lets similar errors
    # share the cache.
    by_frames = _error_location(error.traceback) and not is_spark_type(error.type)
    return fingerprint(error.type, "" if by_frames else error.message, error.traceback)


def subgroup_of(row: DeadCause) -> str:
    """Return a hash that separates unrelated dead letters with the same fingerprint."""
    error = last_error(row)
    rejection = normalize_message(rejection_reason(row, error))
    parts = (row.job, row.group, row.reason, rejection, cause_key(error))
    return sha256(ascii(parts).encode()).hexdigest()[:LENGTH]


class ErrorGroup(NamedTuple):
    """The dead letters of one queue with one cause. `first` and `last` are numbers."""

    size: int
    last: int
    first: int
    fingerprint: str
    subgroup: str


class ErrorIndex:
    """The dead-letter numbers of one queue, by fingerprint and subgroup. Thread-safe."""

    def __init__(self, queue: int) -> None:
        self._queue = queue
        self._lock = new_lock()
        self._numbers: dict[tuple[str, str], array[int]] = {}
        self._ranked: list[ErrorGroup] | None = None
        self._last = 0
        #: The number of indexed dead letters.
        self.size = 0

    def refresh(self, reader: StoreView, expected: int, budget: float = float("inf")) -> int:
        """Index up to about `budget` new dead letters and return how many were read.

        `expected` is the queue's dead-letter count. The check for dead letters that another
        process has removed reads the whole SQL index, so it runs only if the counts differ.
        """
        with self._lock:
            added = 0
            while added < budget:
                rows = reader.dead_causes(self._queue, self._last, _READ_BATCH)
                for row in rows:
                    key = fingerprint_of(row), subgroup_of(row)
                    self._numbers.setdefault(key, array("q")).append(row.number)
                    self._last, self._ranked = row.number, None
                self.size += len(rows)
                added += len(rows)
                if len(rows) < _READ_BATCH:
                    if self.size != expected:
                        self._drop_missing(reader)
                    break
            return added

    def _drop_missing(self, reader: StoreView) -> None:
        if reader.dead_count(self._queue, self._last) == self.size:
            return
        stored = reader.dead_numbers(self._queue)
        self._numbers = {
            key: remaining
            for key, numbers in self._numbers.items()
            if (remaining := array("q", filter(stored.__contains__, numbers)))
        }
        self.size, self._ranked = sum(map(len, self._numbers.values())), None

    def discard(self, row: DeadRow) -> None:
        """Remove a dead letter that was redriven or purged."""
        with self._lock:
            for key, numbers in self._numbers.items():
                index = bisect_left(numbers, row.id)
                if index < len(numbers) and numbers[index] == row.id:
                    del numbers[index]
                    self.size, self._ranked = self.size - 1, None
                    if not numbers:
                        del self._numbers[key]
                    return

    def groups(self) -> list[ErrorGroup]:
        """Return the groups, largest first."""
        with self._lock:
            if self._ranked is None:
                groups = (
                    ErrorGroup(len(n), n[-1], n[0], *key) for key, n in self._numbers.items()
                )
                self._ranked = sorted(groups, reverse=True)
            return self._ranked

    def group_count(self, fingerprint: str) -> int:
        """Return the number of groups that have a fingerprint."""
        with self._lock:
            return sum(key[0] == fingerprint for key in self._numbers)

    def numbers(
        self, fingerprint: str, subgroup: str | None = None, upto: int | None = None
    ) -> Sequence[int]:
        """Return the numbers in one group, oldest first, optionally only those up to `upto`.

        Without `subgroup`, the group is all dead letters with the fingerprint.
        """
        with self._lock:
            if subgroup is None:
                parts = (each for key, each in self._numbers.items() if key[0] == fingerprint)
                numbers = array("q", merge(*parts))
            else:
                numbers = self._numbers.get((fingerprint, subgroup), array("q"))
            return numbers[: None if upto is None else bisect_right(numbers, upto)]
