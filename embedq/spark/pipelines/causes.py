"""Group dead letters by error fingerprint (triage) and redrive selected causes."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast

from embedq.envelope.lifecycle import Reason
from embedq.errors import InvalidOption
from embedq.spark.datasource.options import (
    QueueOrOptions,
    invalid_option,
    resolve_options,
    resolve_source,
)
from embedq.spark.pipelines.batches import retry_if_compacted
from embedq.spark.pipelines.periods import Period, TimeBound
from embedq.spark.pipelines.reading import read_period, require_dataset
from embedq.spark.pipelines.storage import open_archive
from embedq.spark.sessions import expose_embedq_errors, register
from embedq.support.database_url import is_postgres_url
from embedq.support.fingerprints import error_location, fingerprint

if TYPE_CHECKING:
    from pyspark.sql import Column, DataFrame, Row, SparkSession

    from embedq import Queue
    from embedq.message import Receipt

#: Sample message ids per cause.
SAMPLES: Final = 3
DEAD_LETTER_SCHEMA: Final = (
    "queue string, id string, `group` string, died_at timestamp, reason string, detail string, "
    "error_type string, error_message string, error_traceback string"
)


class Cause(NamedTuple):
    """Dead letters of one queue and group that share a fingerprint.

    Attributes:
        fingerprint: A hash of the error type and the innermost stack frames.
        queue: The queue name.
        group: The consumer group name, or None if the group was removed.
        type: The error type, or the dead-letter reason if there was no error.
        place: The innermost stack frame as `module:function`, or "".
        message: The error message of the earliest dead letter.
        letters: The number of dead letters.
        first: When the earliest message was dead-lettered, in UTC.
        last: When the latest message was dead-lettered, in UTC.
        ids: Up to three message ids.
    """

    fingerprint: str
    queue: str
    group: str | None
    type: str
    place: str
    message: str
    letters: int
    first: datetime
    last: datetime
    ids: list[str]


class Redrivable(Protocol):
    """The part of `queue.dead` that `redrive` uses."""

    def redrive(self, *ids: str, group: str | None = None, by: str = ...) -> Sequence[Receipt]:
        """Enqueue dead letters again as new messages."""
        ...


@expose_embedq_errors()
def triage(
    spark: SparkSession,
    options: str | Path | QueueOrOptions,
    *,
    since: TimeBound | None = None,
    until: TimeBound | None = None,
    **overrides: object,
) -> list[Cause]:
    """Count dead letters by cause, without reading their bodies.

    Args:
        spark: The session.
        options: The queue, read options, or the path or URI of an archive with `include="dead"`.
        since: Count messages dead-lettered at or after this time. A timedelta means that long ago.
        until: Count messages dead-lettered before this time.
        **overrides: Read options to add or replace, such as `states`, which filters by reason and
            is the only one that applies to an archive.

    Returns:
        The causes, most frequent first.

    Raises:
        MissingExtra: PySpark 4.0 or later is not installed.
        InvalidOption: The archive has no dead letters, or an argument is invalid.
        StorageError: A committed file of the archive is missing or has the wrong number of rows.
    """
    register(spark)
    period = Period.of(since, until)
    if not isinstance(options, str | os.PathLike) or is_postgres_url(options):
        settings = resolve_options(options, overrides, "options") | period.read_options()
        return _count_causes(_read_dead_letters(spark, settings))
    states = overrides.pop("states", None)
    resolve_source(options, overrides)  # rejects other read options
    reasons = [name.strip().lower() for name in str(states).split(",")] if states else []
    if not set(reasons) <= set(known := list(map(str, Reason))):
        raise invalid_option("states", states, f"must be one of {', '.join(known)}")
    dataset = require_dataset(open_archive(spark, options, "options"), "dead", "options")

    def count() -> list[Cause]:
        letters = read_period(dataset, period, DEAD_LETTER_SCHEMA)
        if reasons:
            letters = letters.where(letters.reason.isin(reasons))
        return _count_causes(with_fingerprints(letters, "reason", "detail"))

    return retry_if_compacted([dataset], count)


def _count_causes(letters: DataFrame) -> list[Cause]:
    from pyspark.sql import functions as f  # noqa: PLC0415

    first = f.min_by(f.struct("type", "place", "message"), sort_key("died_at", "id"))
    rows = (
        letters.groupBy("fingerprint", "queue", "group")
        .agg(
            first.alias("one"),
            f.count(f.lit(1)).alias("letters"),
            f.unix_micros(f.min("died_at")).alias("first"),
            f.unix_micros(f.max("died_at")).alias("last"),
            f.slice(f.sort_array(f.collect_set("id")), 1, SAMPLES).alias("ids"),
        )
        .orderBy(f.desc("letters"), "fingerprint", "queue", "group")
        .select("fingerprint", "queue", "group", "one.*", "letters", "first", "last", "ids")
        .collect()
    )
    return [
        Cause(**row.asDict() | {name: from_micros(row[name]) for name in ("first", "last")})
        for row in rows
    ]


@expose_embedq_errors()
def redrive(
    spark: SparkSession,
    options: QueueOrOptions,
    letters: Redrivable | Queue[Any],
    fingerprints: Sequence[str],
    *,
    by: str = "pipeline",
    **overrides: object,
) -> int:
    """Redrive the dead letters of one queue that match the given fingerprints.

    Spark reads no bodies. The host moves the messages and adds the header `redriven-from`.

    Args:
        spark: The session.
        options: The queue, or read options.
        letters: The same queue, or its `dead` attribute.
        fingerprints: Fingerprints from `triage`.
        by: The actor to record for the redrive.
        **overrides: Read options to add or replace, such as `states`.

    Returns:
        The number of redriven messages. It excludes jobs whose unique key another call holds.

    Raises:
        MissingExtra: PySpark 4.0 or later is not installed.
        InvalidOption: `fingerprints` is empty.
        UnknownMessage: A dead letter was removed concurrently. Run `triage` again.
    """
    if not fingerprints:
        raise InvalidOption(
            "redrive() requires at least one fingerprint",
            hint="pass fingerprints returned by triage()",
            argument="fingerprints",
        )
    settings = resolve_options(options, overrides, "options")
    dead_letters = _read_dead_letters(
        spark, settings, f"{DEAD_LETTER_SCHEMA}, seq long, key string"
    )
    matching = dead_letters.where(dead_letters.fingerprint.isin(list(fingerprints)))
    by_group: dict[str | None, list[str]] = {}
    for row in _sort_within_keys(matching.select("id", "group", "seq", "key").collect()):
        by_group.setdefault(row["group"], []).append(row["id"])
    dead = cast("Redrivable", getattr(letters, "dead", letters))
    receipts = [dead.redrive(*ids, group=group, by=by) for group, ids in by_group.items()]
    return sum(not receipt.duplicate for group in receipts for receipt in group)


def _sort_within_keys(letters: list[Row]) -> list[Row]:
    """Move each dead letter behind the earlier messages of its group and ordering key.

    Otherwise they keep the order of failure, in which a child job precedes its parent.
    """
    latest: dict[tuple[str | None, str], int] = {}
    placed: list[tuple[int, Row]] = []
    for position, row in sorted(enumerate(letters), key=lambda each: each[1]["seq"]):
        if row["key"] is None:
            placed.append((position, row))
        else:
            key = row["group"], row["key"]
            latest[key] = max(position, latest.get(key, 0))
            placed.append((latest[key], row))
    return [row for _, row in sorted(placed, key=lambda each: each[0])]


def _read_dead_letters(
    spark: SparkSession, options: Mapping[str, str], schema: str = DEAD_LETTER_SCHEMA
) -> DataFrame:
    """Return the dead letters with their fingerprints; `type` and `message` are never NULL."""
    register(spark)
    settings = {**options, "include": "dead"}
    read = spark.read.format("embedq").options(**settings).schema(schema).load()
    return with_fingerprints(read, "reason", "detail")


def with_fingerprints(failed: DataFrame, fallback_type: str, fallback_message: str) -> DataFrame:
    """Add the columns `type`, `message`, `place` and `fingerprint`.

    Rows without an error use the columns named by `fallback_type` and `fallback_message`.
    """
    from pyspark.sql import functions as f  # noqa: PLC0415

    fingerprint_udf = f.udf(fingerprint, "string", useArrow=False)
    where = f.udf(error_location, "string", useArrow=False)
    return (
        failed.withColumn("type", f.coalesce("error_type", fallback_type))
        .withColumn("message", f.coalesce("error_message", fallback_message))
        .withColumn("fingerprint", fingerprint_udf("type", "message", "error_traceback"))
        .withColumn("place", where("error_traceback", "type", "message"))
    )


def sort_key(by: str, *tie_breakers: str) -> Column:
    """Return a sort key with tie-breakers, so that results do not depend on task order.

    The key is NULL where `by` is NULL.
    """
    from pyspark.sql import functions as f  # noqa: PLC0415

    return f.when(f.col(by).isNotNull(), f.struct(by, *tie_breakers))


def from_micros(micros: int) -> datetime:
    """Convert microseconds since the epoch to a UTC datetime without rounding."""
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=micros)
