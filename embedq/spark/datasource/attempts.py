"""Distinguish the retry of a batch from a second write in the same `foreachBatch` call.

Both have the same `sinkId` and `batchId`, and a nondeterministic column gives a retry other rows.
Spark repeats a batch only after a restart of its query, so the run of the query identifies the
attempt.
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
_RUN_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_PROCESS_TOKEN: Final = uuid4().hex


def run_of_task(context: TaskContext) -> str | None:
    """Return the run id of the task's streaming query, which Spark uses as the job group."""
    group = context.getLocalProperty("spark.jobGroup.id") or ""
    is_run = context.getLocalProperty(QUERY_ID_PROPERTY) and _RUN_ID.fullmatch(group)
    return group if is_run else None


def query_options(spark: Any, batch: str) -> dict[str, str]:  # noqa: ANN401
    """Return write options with the run and the checkpoint of the calling `foreachBatch` query."""
    if "SPARK_CONNECT_LOCAL_URL" in os.environ:
        # A Spark Connect server starts one process for the function of each run.
        return {"_run": f"{_PROCESS_TOKEN}-{os.getpid()}"}
    with suppress(Exception):  # these interfaces are internal, and Spark Connect lacks them
        local, session = spark.sparkContext.getLocalProperty, spark._jsparkSession  # noqa: SLF001
        queries = session.sharedState().activeStreamingQueries()
        if query_id := local(QUERY_ID_PROPERTY):
            query = queries.get(spark._jvm.java.util.UUID.fromString(query_id))  # noqa: SLF001
        else:  # a thread that the function has started
            active = filter(None, queries.values())
            query = next(each for each in active if session.equals(each.sparkSessionForStream()))
        options = {"_run": str(query.runId().toString())}
        if local("streaming.sql.batchId") == batch:
            options["checkpointlocation"] = str(query.resolvedCheckpointRoot())
        return options
    return {}


def check_first_write(
    admin: Admin, queue: str, sink: str, origin: Origin, published: Origin
) -> None:
    """Raise InvalidOption if this attempt of a published batch has already written other rows.

    The first write of a retry is recorded, because it publishes nothing that a second write could
    be compared with. The record is the origin of an empty batch of a separate sink.
    """
    if origin.attempt is None:
        return
    first = published
    if first.attempt != origin.attempt:
        retries = f"retries:{sha256(sink.encode()).hexdigest()}"
        number = admin.newest_batch(queue, retries)
        first = Origin.published(admin, queue, retries, number)
        if first.attempt != origin.attempt:
            following = (number or 0) + 1
            admin.stage_publish(queue, retries, following, [], "skip", None, origin.encode())
            # A concurrent write may have taken the number.
            first = Origin.published(admin, queue, retries, following)
    if first.attempt == origin.attempt and first.digest != origin.digest:
        raise InvalidOption(
            f"queue {queue!r}: expected one write for each batchId of sinkId {sink!r}, got a "
            "second write with other rows; it was not stored",
            hint="keep this sinkId for the first write of the batch, and give each further write "
            "its own sinkId",
            argument="sinkId",
        )
