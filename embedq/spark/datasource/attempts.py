"""Distinguish the retry of a batch from a second write in the same `foreachBatch` call.

Both have the same `sinkId` and `batchId`, and a nondeterministic column gives a retry other rows.
Spark repeats a batch only after a restart of its query, so the run of the query identifies the
attempt. Spark gives each run its own session, which is visible to the tasks of a write. `write()`
adds a second identifier, for the writes that do not run in that session.

A write whose rows differ from the stored ones is skipped only if these identifiers show that it
is a retry, or if the option `olderBatches` requests it.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

from embedq.errors import InvalidOption
from embedq.spark.datasource.positions import Origin

if TYPE_CHECKING:
    from pyspark import TaskContext

    from embedq.broker.admin import Admin

#: The task property that holds the streaming query's id.
QUERY_ID_PROPERTY: Final = "sql.streaming.queryId"
#: The task property that holds Spark's number for a stream's batch.
BATCH_ID_PROPERTY: Final = "streaming.sql.batchId"
#: Spark disables these settings in the session of a stream.
_STREAM_SETTINGS: Final = (
    "spark.sql.cbo.enabled",
    "spark.sql.requireAllClusterKeysForDistribution",
)
_PROCESS_TOKEN: Final = uuid4().hex


def run_of_task(context: TaskContext) -> str | None:
    """Return the id of the session of the stream that runs a task, or None outside a stream.

    A job tag names the session of the outermost SQL execution. Unlike the job group, it is also
    set in other threads and through Spark Connect, and applications do not replace it.
    """
    local = context.getLocalProperty
    if not local(QUERY_ID_PROPERTY) and any(local(name) != "false" for name in _STREAM_SETTINGS):
        return None
    tag = rf"spark-session-([\w-]+)-execution-root-id-{local('spark.sql.execution.root.id')}\b"
    found = re.search(tag, local("spark.job.tags") or "")
    return found[1] if found else None


def query_options(spark: Any, batch: str) -> dict[str, str]:  # noqa: ANN401
    """Return write options with the run and the checkpoint of the calling `foreachBatch` query."""
    if "SPARK_CONNECT_LOCAL_URL" in os.environ:
        # A Spark Connect server starts one process for the function of each run.
        return {"_run": f"{_PROCESS_TOKEN}-{os.getpid()}"}
    with suppress(Exception):  # these interfaces are internal, and Spark Connect lacks them
        local = spark.sparkContext.getLocalProperty
        if local(BATCH_ID_PROPERTY) == batch:
            query_id = spark._jvm.java.util.UUID.fromString(local(QUERY_ID_PROPERTY))  # noqa: SLF001
            queries = spark._jsparkSession.sharedState().activeStreamingQueries()  # noqa: SLF001
            query = queries.get(query_id)
            return {
                "_run": str(query.runId().toString()),
                "checkpointlocation": str(query.resolvedCheckpointRoot()),
            }
    return {}


def check_first_write(
    admin: Admin, queue: str, sink: str, origin: Origin, published: Origin
) -> None:
    """Raise InvalidOption if this attempt of a published batch has already written other rows.

    The first write of a retry is recorded, because it publishes nothing that a second write could
    be compared with. The record is the origin of an empty batch of a separate sink.
    """
    if not origin.attempt:
        return
    first = published
    if not origin.has_attempt_of(first):
        retries = f"retries:{sha256(sink.encode()).hexdigest()}"
        number = admin.newest_batch(queue, retries)
        first = Origin.published(admin, queue, retries, number)
        if not origin.has_attempt_of(first):
            following = (number or 0) + 1
            admin.stage_publish(queue, retries, following, [], "skip", None, origin.encode())
            # A concurrent write may have taken the number.
            first = Origin.published(admin, queue, retries, following)
    if origin.has_attempt_of(first) and first.digest != origin.digest:
        raise InvalidOption(
            f"queue {queue!r}: expected one write for each batchId of sinkId {sink!r}, got a "
            "second write with other rows; it was not stored",
            hint="keep this sinkId for the first write of the batch, and give each further write "
            "its own sinkId; if the function repeats a write that has succeeded, persist() its "
            "rows or let Spark retry the batch",
            argument="sinkId",
        )


def check_retry(queue: str, sink: str, batch: int, origin: Origin, published: Origin) -> None:
    """Raise InvalidOption if a write has other rows than the published one, and may be new."""
    has_other_rows = origin.digest and published.digest not in {None, origin.digest}
    if has_other_rows and not origin.is_retry_of(published):
        raise InvalidOption(
            f"queue {queue!r}: expected the rows that sinkId {sink!r} has published as batch "
            f"{batch}, got other rows from either a retry or a second write; they were not stored",
            hint="to store them, use a higher batchId, or give each write of a batch and each new "
            "checkpoint its own sinkId; to discard them as a retry with a nondeterministic "
            "column, set the write option olderBatches=skip for one run",
            argument="sinkId",
        )
