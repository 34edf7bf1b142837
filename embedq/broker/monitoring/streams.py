"""The status of supervised streams, derived from their records and leases."""

from __future__ import annotations

from collections.abc import Container
from datetime import datetime
from typing import Literal

import msgspec

from embedq.clock import from_ms
from embedq.errors import StreamNotFound, short_repr
from embedq.storage.read.reader import DatabaseReader
from embedq.storage.read.streams import StreamRecord, records
from embedq.support.serializable import Serializable

StreamState = Literal[
    "waiting", "starting", "running", "retrying", "stopping", "paused", "failed", "finished"
]


class StreamStatus(Serializable, msgspec.Struct, frozen=True):
    """A snapshot of a supervised stream. All datetimes are in UTC.

    A stream has one of these states:

    - "waiting": no process runs it.
    - "starting": a process waits for Spark or for the previous run, or calls the function.
    - "running": the query is active.
    - "retrying": the query, the session factory or the JVM has failed, and the backoff runs.
    - "failed": the query is invalid, or the retry policy allows no further attempt.
    - "finished": the query has ended normally.
    - "stopping" and "paused": it was paused, and its query is still active or has stopped.

    Attributes:
        name: The stream's name.
        state: Its state.
        worker: The process that runs it, as "PID@HOSTNAME", or None.
        starts: How often it has been started.
        failures: The number of failures since its latest progress.
        retry_at: When a stream that is retrying starts again, or None.
        last_error: The root cause of the latest failure, or None. It remains after a recovery.
        last_error_at: The time of that failure.
        last_batch: The number of the latest completed batch, or None.
        last_batch_at: When that batch was completed.
        last_batch_rows: The number of its input rows.
        rows_per_second: The rate of input rows in the last minute.
        lag_s: The age of the oldest message that no completed batch has read, or 0. It is None
            before the first batch, and if no source reads the messages of this database.
        idle: Whether it is running, and its latest trigger has found no new data.
    """

    name: str
    state: StreamState
    worker: str | None
    starts: int
    failures: int
    retry_at: datetime | None
    last_error: str | None
    last_error_at: datetime | None
    last_batch: int | None
    last_batch_at: datetime | None
    last_batch_rows: int | None
    rows_per_second: float
    lag_s: float | None
    idle: bool


def stream_not_found(name: str) -> StreamNotFound:
    """Return the error for an unknown name."""
    return StreamNotFound(f"stream {short_repr(name)} does not exist")


def stream_statuses(reader: DatabaseReader, leased: Container[str] = ()) -> list[StreamStatus]:
    """Return all streams in name order. `leased` has the names of those that have a run."""
    return [_status(reader, each, is_leased=each.name in leased) for each in reader.read(records)]


def _status(reader: DatabaseReader, record: StreamRecord, *, is_leased: bool) -> StreamStatus:
    now, batch = reader.now_ms(), record.batch
    state = _state(record, now, is_leased=is_leased)
    return StreamStatus(
        name=record.name,
        state=state,
        worker=record.worker if state in {"starting", "running", "stopping"} else None,
        starts=record.starts,
        failures=record.failures,
        retry_at=from_ms(record.retry_at) if state == "retrying" else None,
        last_error=record.error,
        last_error_at=None if record.error_at is None else from_ms(record.error_at),
        last_batch=None if batch is None else batch.id,
        last_batch_at=None if batch is None else from_ms(batch.finished),
        last_batch_rows=None if batch is None else batch.rows,
        rows_per_second=record.rows_per_second if state == "running" else 0.0,
        lag_s=_lag(reader, record, now),
        idle=state == "running" and record.is_idle,
    )


def _state(record: StreamRecord, now: int, *, is_leased: bool) -> StreamState:
    if record.phase in {"starting", "running"} and is_leased:
        return "stopping" if record.paused else record.phase
    if record.paused:
        return "paused"
    return "waiting" if record.is_due(now) else record.phase


def _lag(reader: DatabaseReader, record: StreamRecord, now: int) -> float | None:
    if not record.positions:
        return None
    unread = [row.put_at for queue, seq in record.positions for row in reader.range(queue, seq, 1)]
    return (now - min([now, *unread])) / 1000
