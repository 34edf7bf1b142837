"""Read the records of supervised streams, which are stored in `meta` as JSON."""

from __future__ import annotations

from contextlib import suppress
from typing import Final, Literal

import msgspec

from embedq.storage import statements as sql
from embedq.storage.database import Connection
from embedq.storage.dialect import META_TEXT

KEY_PREFIX: Final = "stream:"

Phase = Literal["waiting", "starting", "running", "retrying", "failed", "finished"]


class BatchRecord(msgspec.Struct, frozen=True):
    """A completed batch. `finished` is in Unix milliseconds."""

    id: int
    finished: int
    rows: int


class StreamRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored state of a stream. Times are Unix milliseconds.

    The host sets `paused`, `generation` and `checkpoint`, and the run that holds the lease sets
    the rest.

    Attributes:
        name: The stream's name.
        paused: Whether the stream must not run.
        generation: The number of requested restarts. A run of an earlier generation must stop.
        checkpoint: A digest of its latest checkpoint location, which no other record has.
        phase: What the latest run has reported, even if its process has died since.
        worker: The process of the latest run.
        starts: The number of runs.
        failures: The number of failed runs since the latest progress.
        retry_at: The end of the backoff.
        error: The root cause of the latest failure.
        error_at: The time of that failure.
        lock: Identifies the lock file of a run whose query is not known to have stopped.
        batch: The latest completed batch.
        rows_per_second: The rate of input rows in the last minute.
        is_idle: Whether the latest trigger has found no new data.
        positions: For each source queue, the seq up to which its messages are processed.
    """

    name: str
    paused: bool = False
    generation: int = 0
    checkpoint: str | None = None
    phase: Phase = "waiting"
    worker: str | None = None
    starts: int = 0
    failures: int = 0
    retry_at: int = 0
    error: str | None = None
    error_at: int | None = None
    lock: str | None = None
    batch: BatchRecord | None = None
    rows_per_second: float = 0.0
    is_idle: bool = False
    positions: tuple[tuple[int, int], ...] = ()

    def is_due(self, now: int) -> bool:
        """Return whether the stream should be running."""
        return not (self.paused or self.phase in {"failed", "finished"} or self.retry_at > now)


def get_record(db: Connection, name: str) -> StreamRecord | None:
    """Return the record of a stream, or None."""
    row = db.execute(sql.META_GET_TEXT, (KEY_PREFIX + name,)).fetchone()
    return None if row is None else _decode(name, row[0])


def records(db: Connection) -> list[StreamRecord]:
    """Return all records in name order."""
    rows = db.execute(f"SELECT key,{META_TEXT} FROM meta WHERE key>'stream:' AND key<'stream;'")
    return [_decode(key.removeprefix(KEY_PREFIX), text) for key, text in sorted(rows)]


def _decode(name: str, text: str) -> StreamRecord:
    with suppress(ValueError, TypeError):  # the next run replaces a damaged record
        return msgspec.json.decode(text, type=StreamRecord)
    return StreamRecord(name)
