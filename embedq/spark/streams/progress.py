"""Convert the progress of a streaming query to the fields of a stream's record."""

from __future__ import annotations

import json
from collections import deque
from contextlib import suppress
from datetime import datetime
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final

from embedq.broker.backend import Backend
from embedq.errors import EmbedqError
from embedq.spark.datasource.positions import Offset
from embedq.storage.read.streams import BatchRecord

if TYPE_CHECKING:
    from pyspark.sql.streaming.query import StreamingQuery

_RATE_WINDOW_MS: Final = 60_000


class ProgressReader:
    """Follows the batches of one run."""

    def __init__(self, query: StreamingQuery, backend: Backend) -> None:
        self._query, self._backend = query, backend
        self._started = backend.now_ms()
        self._latest: object = None
        self._last_batch = -1
        #: When each recent batch was noticed, and the number of its rows.
        self._recent: deque[tuple[int, int]] = deque()

    def changes(self) -> dict[str, Any]:
        """Return the current values of the record's fields."""
        now, changes = self._backend.now_ms(), dict[str, Any]()
        latest = _last_progress(self._query)
        if latest != self._latest:
            self._latest = latest
            for progress in self._new_batches(latest):
                changes["batch"] = batch = _batch(progress)
                self._recent.append((now, batch.rows))
            # A trigger that fails reports no progress.
            changes["failures"] = 0
            with suppress(EmbedqError):  # the host is unavailable, or its database is in memory
                changes["positions"] = self._positions(latest)
        while self._recent and self._recent[0][0] < now - _RATE_WINDOW_MS:
            self._recent.popleft()
        seconds = max(min(now - self._started, _RATE_WINDOW_MS), 1000) / 1000
        changes["rows_per_second"] = round(sum(rows for _, rows in self._recent) / seconds, 2)
        changes["is_idle"] = latest is not None and not self._query.status["isDataAvailable"]
        return changes

    def _new_batches(self, latest: Any) -> list[Any]:  # noqa: ANN401
        found = [latest]
        if latest["batchId"] > self._last_batch + ("addBatch" in latest["durationMs"]):
            found = _recent_progress(self._query)
        found = [
            each
            for each in found
            if each["batchId"] > self._last_batch and "addBatch" in each["durationMs"]
        ]
        # An idle trigger has the number of the next batch.
        self._last_batch = max([latest["batchId"] - 1, *(each["batchId"] for each in found)])
        return found

    def _positions(self, progress: Any) -> tuple[tuple[int, int], ...]:  # noqa: ANN401
        """Return the id and position of each queue of this database that a source reads."""
        ends = [each.get("endOffset") for each in progress["sources"]]
        offsets = [Offset.parse(each) for each in ends if isinstance(each, dict) and "db" in each]
        if not offsets:
            return ()
        info = self._backend.admin.feed_survey("messages")
        database = sha256(info.key).hexdigest()[:16]  # as in `Subscription`
        return tuple(
            (id, (offset.behind or {}).get(name, offset.seq))
            for offset in offsets
            for id, name in info.queues.items()
            if offset.feed is None and offset.database == database and offset.covers(name)
        )


def _last_progress(query: Any) -> Any:  # noqa: ANN401
    """Return Spark's JSON form, because PySpark's objects take dozens of round trips each."""
    if not hasattr(query, "_jsq"):
        return _from_connect(query.lastProgress)
    progress = query._jsq.lastProgress()  # noqa: SLF001
    return None if progress is None else json.loads(progress.json())


def _recent_progress(query: Any) -> list[Any]:  # noqa: ANN401
    if not hasattr(query, "_jsq"):
        return [_from_connect(each) for each in query.recentProgress]
    return [json.loads(each.json()) for each in query._jsq.recentProgress()]  # noqa: SLF001


def _from_connect(progress: Any) -> Any:  # noqa: ANN401
    """Convert to the JSON form of classic Spark, in which offsets are not strings."""
    found = json.loads(progress.json) if hasattr(progress, "json") else progress
    for source in found["sources"] if found else ():
        with suppress(TypeError, ValueError):
            source["endOffset"] = json.loads(source.get("endOffset"))
    return found


def _batch(progress: Any) -> BatchRecord:  # noqa: ANN401
    started = round(datetime.fromisoformat(progress["timestamp"]).timestamp() * 1000)
    finished = started + progress["durationMs"].get("triggerExecution", 0)
    rows = sum(each["numInputRows"] for each in progress["sources"])
    return BatchRecord(progress["batchId"], finished, rows)
