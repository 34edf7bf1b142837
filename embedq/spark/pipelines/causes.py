"""Group dead letters by error fingerprint (triage) and redrive selected causes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from embedq.errors import InvalidOption
from embedq.spark.sessions import register
from embedq.support.fingerprints import error_location, fingerprint

if TYPE_CHECKING:
    from pyspark.sql import Column, DataFrame, SparkSession

    from embedq.message import Receipt

#: Sample message ids per cause.
SAMPLES: Final = 3
_COLUMNS: Final = (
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


def triage(spark: SparkSession, options: Mapping[str, str]) -> list[Cause]:
    """Count dead letters by cause, without reading their bodies.

    Args:
        spark: The session.
        options: Read options from `queue.spark_options()`. `states` filters by reason.

    Returns:
        The causes, most frequent first.

    Raises:
        MissingExtra: PySpark 4.0 or later is not installed.
    """
    letters = _read_dead_letters(spark, options)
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
        Cause(
            **{
                **row.asDict(),
                "first": from_micros(row["first"]),
                "last": from_micros(row["last"]),
            }
        )
        for row in rows
    ]


def redrive(
    spark: SparkSession,
    options: Mapping[str, str],
    letters: Redrivable,
    fingerprints: Sequence[str],
    *,
    by: str = "pipeline",
) -> int:
    """Redrive the dead letters of one queue that match the given fingerprints.

    Only ids pass through Spark. The host moves the messages and adds the header `redriven-from`.

    Args:
        spark: The session.
        options: Read options from `queue.spark_options()`.
        letters: `queue.dead` of the same queue.
        fingerprints: Fingerprints from `triage`.
        by: The actor to record for the redrive.

    Returns:
        The number of redriven messages.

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
    dead_letters = _read_dead_letters(spark, options)
    matching = dead_letters.where(dead_letters.fingerprint.isin(list(fingerprints))).select(
        "id", "group"
    )
    by_group: dict[str | None, list[str]] = {}
    for row in matching.collect():
        by_group.setdefault(row["group"], []).append(row["id"])
    return sum(len(letters.redrive(*ids, group=group, by=by)) for group, ids in by_group.items())


def _read_dead_letters(spark: SparkSession, options: Mapping[str, str]) -> DataFrame:
    """Return the dead letters with their fingerprints; `type` and `message` are never NULL."""
    register(spark)
    settings = {name.lower(): value for name, value in options.items()} | {"include": "dead"}
    read = spark.read.format("embedq").options(**settings).schema(_COLUMNS).load()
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
        .withColumn("place", where("error_traceback"))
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
