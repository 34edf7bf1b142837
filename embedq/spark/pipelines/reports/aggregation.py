"""Aggregate deliveries, failures and dead letters with Spark.

Only bounded results reach the driver. Percentiles use `percentile_approx`, which is exact up to
10,000 values and has a rank error of 0.01% beyond that.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace
from pyspark.sql import Observation, Window, functions as f

from embedq.spark.pipelines.causes import from_micros, sort_key, with_fingerprints
from embedq.spark.pipelines.reports.loading import RETRY_OUTCOMES, ReportInput
from embedq.spark.pipelines.reports.model import (
    MAX_ATTEMPT,
    MAX_CAUSES,
    MAX_ROWS,
    MAX_SERIES,
    MAX_SLOWEST,
    OTHERS,
    Attempt,
    DeadLetterStats,
    DeliveryStats,
    Durations,
    Failure,
    ReportData,
    SlowDelivery,
    StepStats,
    interval_for,
)
from embedq.spark.pipelines.reports.step_names import group_names
from embedq.storage.read.jobs import JOB_GROUP

if TYPE_CHECKING:
    from pyspark.sql import Column, DataFrame, Row

#: Sample ids per cause, and the number of recent rows they are taken from.
_SAMPLE_IDS: Final = 3
_RECENT_ROWS: Final = 20
_MICRO: Final = 1_000_000
_PERCENTILES: Final = (0.5, 0.9, 0.95, 0.99)
_OUTCOMES: Final = ("acked", "failed", "timed_out", "crashed", "dead", "expired", "cancelled")

Progress = Callable[[str], None]


def aggregate(result: ReportInput, progress: Progress) -> ReportData:
    """Compute all statistics, reading each input once."""
    deliveries = loaded = _with_durations(result.deliveries).persist()
    try:
        progress("reading deliveries")
        is_retried_job = f.col("job").isNotNull() & f.col("outcome").isin(*RETRY_OUTCOMES)
        if not loaded.where(is_retried_job).isEmpty():  # other reports avoid the shuffle
            deliveries = _without_restarts(loaded).persist()
        total, queues = _by_queue(deliveries)
        data = ReportData(source=result.source, total=total, queues=queues, notices=result.notices)
        # The other inputs come first, so that a compaction has little time to delete their files.
        if total.unsuccessful:
            progress("grouping failures")
            data = replace(data, failures=_failures(result.failures))
        if result.letters is not None:
            progress("grouping dead letters")
            letters, letter_count = _letters(result.letters)
            data = replace(data, letters=letters, letter_count=letter_count)
        if queues:
            progress("aggregating by job, consumer, worker and time")
            data = replace(data, **_breakdowns(deliveries, total, queues))
    finally:
        deliveries.unpersist()
        loaded.unpersist()
    unrecorded = result.unretained
    if unrecorded is None:  # with history, a dead letter would also have a delivery
        unrecorded = {row.queue for row in data.letters or ()} - {row.queue for row in queues}
    return replace(data, without_history=sorted(unrecorded))


def _breakdowns(
    rows: DataFrame, total: DeliveryStats, queues: list[DeliveryStats]
) -> dict[str, Any]:
    """Return the `ReportData` fields that break deliveries down by various keys."""
    counts, delivered = _counts(rows), rows.where(f.col("attempt") > 0)
    consumers = _grouped(delivered, "queue", "group")
    workers = _grouped(delivered, "queue", "group", "worker")
    span, intervals, queue_intervals = _over_time(rows, total, queues)
    runs, waits = _slowest(rows)
    jobs = _by_job(rows)
    steps, step_groups = _by_step(rows) if jobs else ([], [])
    return {
        "jobs": jobs,
        "steps": steps,
        "step_groups": step_groups,
        "queue_count": counts["queues"],
        "consumer_count": counts["consumers"],
        "worker_count": counts["workers"],
        "consumers": consumers,
        "workers": workers,
        "interval_s": span,
        "intervals": intervals,
        "queue_intervals": queue_intervals,
        "attempts": _attempts(rows, queues),
        "longest_runs": runs,
        "longest_waits": waits,
    }


def _with_durations(history: DataFrame) -> DataFrame:
    """Compute the durations. Attempt 0 marks a message settled without a delivery."""
    started, ended = f.unix_micros("started_at"), f.unix_micros("ended_at")
    # Earlier releases did not record the lateness.
    lateness = f.round(f.col("lateness_s") * _MICRO).cast("long")
    waited, ran = f.coalesce(lateness, started - f.unix_micros("put_at")), ended - started
    zero = f.lit(0).cast("long")
    # The last attempt has all that the end-to-end time needs, so the report's period cannot cut
    # it. `due_at` counts only as the tick of a schedule, before the put: a later value can be the
    # end of a delay or the last resumption, and the history does not distinguish them.
    is_last = f.col("outcome").isin("acked", "dead") & (f.col("attempt") > 0)
    elapsed = ended - f.unix_micros(f.least("put_at", "due_at"))
    return history.select(
        "queue",
        "group",
        "worker",
        "id",
        "attempt",
        "outcome",
        "job",
        "steps",
        _is_dead_by_timeout().alias("dead_timed_out"),
        (f.col("attempt") == 1).alias("is_first"),
        lateness.isNull().alias("from_put"),
        started.alias("started"),
        ended.alias("ended"),
        # A clock adjustment can make a duration negative.
        f.when((f.col("attempt") == 1) & (waited < 0), zero)
        .when(f.col("attempt") == 1, waited)
        .alias("wait"),
        f.when((f.col("attempt") > 0) & (ran < 0), zero)
        .when(f.col("attempt") > 0, ran)
        .alias("run"),
        f.when(is_last & (elapsed < 0), zero).when(is_last, elapsed).alias("end_to_end"),
    )


def _is_dead_by_timeout() -> Column:
    """Recognize a last attempt by embedq's error. An application's types include their module."""
    return (f.col("outcome") == "dead") & (f.col("error_type") == "Timeout")


def _without_restarts(rows: DataFrame) -> DataFrame:
    """Do not count a job as another call when its attempts have started again after a wait."""
    is_retried = f.col("outcome").isin(*RETRY_OUTCOMES)
    call = Window.partitionBy("queue", "group", "id").orderBy(
        "started", "ended", ~is_retried, "attempt"
    )
    jobs = (
        rows.where(f.col("job").isNotNull())
        .withColumn("is_first", f.col("is_first") & ~f.lag(is_retried, 1, False).over(call))
        .withColumn("wait", f.when(f.col("is_first"), f.col("wait")))
    )
    return rows.where(f.col("job").isNull()).unionByName(jobs)


def _aggregates() -> list[Column]:
    outcome, attempt = f.col("outcome"), f.col("attempt")
    return [
        f.count_if(attempt > 0).alias("deliveries"),
        f.count_if("is_first").alias("messages"),
        *(f.count_if(outcome == name).alias(name) for name in _OUTCOMES),
        f.count_if("dead_timed_out").alias("dead_timed_out"),
        f.count_if((outcome == "acked") & f.col("is_first")).alias("acked_at_once"),
        f.count_if(outcome.isin(*RETRY_OUTCOMES, "dead") & f.col("is_first")).alias(
            "failed_at_once"
        ),
        f.count("wait").alias("waits"),
        f.count_if(f.col("wait").isNotNull() & f.col("from_put")).alias("waits_from_put"),
        *_times("wait"),
        *_times("run"),
        f.min("started").alias("first"),
        f.max("ended").alias("last"),
    ]


def _end_to_end() -> list[Column]:
    return [f.count("end_to_end").alias("finished"), *_times("end_to_end")]


def _times(name: str) -> list[Column]:
    return [
        f.percentile_approx(name, list(_PERCENTILES)).alias(f"{name}_shares"),
        f.max(name).alias(f"{name}_longest"),
        f.sum(name).alias(f"{name}_total"),
    ]


_COUNTED: Final = (
    "deliveries",
    "messages",
    *_OUTCOMES,
    "dead_timed_out",
    "acked_at_once",
    "failed_at_once",
    "waits",
    "waits_from_put",
)


def _stats(row: Row, *keys: str) -> DeliveryStats:
    has_end_to_end = "finished" in row
    return DeliveryStats(
        **{key: row[key] for key in keys},
        **{name: row[name] for name in _COUNTED},
        since=from_micros(row["since"]) if "since" in row else None,
        wait=_read_times(row, "wait"),
        run=_read_times(row, "run"),
        finished=row["finished"] if has_end_to_end else 0,
        end_to_end=_read_times(row, "end_to_end") if has_end_to_end else Durations(),
        first=_optional_time(row["first"]),
        last=_optional_time(row["last"]),
    )


def _read_times(row: Row, name: str) -> Durations:
    if row[f"{name}_longest"] is None:
        return Durations()
    p50, p90, p95, p99 = (value / _MICRO for value in row[f"{name}_shares"])
    longest, total = row[f"{name}_longest"] / _MICRO, row[f"{name}_total"] / _MICRO
    return Durations(p50=p50, p90=p90, p95=p95, p99=p99, longest=longest, total=total)


def _by_queue(rows: DataFrame) -> tuple[DeliveryStats, list[DeliveryStats]]:
    """Return overall and per-queue statistics, busiest queue first."""
    result = (
        rows.rollup("queue")
        .agg(f.grouping_id().alias("level"), *_aggregates(), *_end_to_end())
        .orderBy(f.desc("level"), f.desc("deliveries"), "queue")
        .limit(MAX_ROWS + 1)
        .collect()
    )
    # A rollup of an empty table has no total row.
    total = _stats(result[0]) if result else DeliveryStats()
    return total, [_stats(row, "queue") for row in result[1:]]


def _counts(rows: DataFrame) -> Row:
    """Count queues, consumer groups and workers."""
    item = rows.select("queue", "group", "worker").distinct()
    groups = item.groupBy("queue", "group").agg(f.count("worker").alias("workers"))
    return groups.agg(
        f.count_distinct("queue").alias("queues"),
        f.count(f.lit(1)).alias("consumers"),
        f.coalesce(f.sum("workers"), f.lit(0)).alias("workers"),
    ).collect()[0]


def _grouped(rows: DataFrame, *keys: str, extra: Sequence[Column] = ()) -> list[DeliveryStats]:
    result = rows.groupBy(*keys).agg(*_aggregates(), *extra).orderBy(f.desc("run_total"), *keys)
    return [_stats(row, *keys) for row in result.limit(MAX_ROWS).collect()]


def _by_job(rows: DataFrame) -> list[DeliveryStats]:
    """Return statistics per job, by descending total run time."""
    # Other groups of a job queue receive the calls, but do not run them.
    calls = rows.where(f.col("job").isNotNull() & (f.col("group") == JOB_GROUP))
    return _grouped(calls, "job", extra=_end_to_end())


def _by_step(rows: DataFrame) -> tuple[list[StepStats], list[StepStats]]:
    """Return statistics per step name and per group of names, by descending total run time."""
    runs = (
        rows.where(f.col("job").isNotNull())
        .select("job", f.inline("steps"))
        .withColumn("run", f.round(f.col("duration_s") * _MICRO).cast("long"))
    )
    steps = _step_stats(runs.withColumns({"step": f.col("name"), "names": f.lit(1)}))
    if len(steps) < MAX_ROWS and not any(c.isdigit() for item in steps for c in item.step):
        return steps, steps  # no name has a number
    return steps, _step_stats(runs.join(group_names(runs), ["job", "name"]))


def _step_stats(runs: DataFrame) -> list[StepStats]:
    result = (
        runs.groupBy("job", "step")
        .agg(
            f.max("names").alias("names"),
            f.count(f.lit(1)).alias("runs"),
            *(f.count_if(f.col("outcome") == o).alias(o) for o in ("failed", "interrupted")),
            *_times("run"),
        )
        .orderBy(f.desc("run_total"), "job", "step")
        .limit(MAX_ROWS)
        .collect()
    )
    names = ("job", "step", "names", "runs", "failed", "interrupted")
    return [
        StepStats(**{name: row[name] for name in names}, run=_read_times(row, "run"))
        for row in result
    ]


def _over_time(
    rows: DataFrame, total: DeliveryStats, queues: list[DeliveryStats]
) -> tuple[int, list[DeliveryStats], list[DeliveryStats]]:
    """Return the interval length, and overall and per-queue statistics per interval."""
    if total.first is None or total.last is None:
        return interval_for(0), [], []
    span = interval_for((total.last - total.first).total_seconds())
    width = f.lit(span * _MICRO).cast("long")
    intervals = rows.where(f.col("attempt") > 0).withColumns(
        {"since": f.col("ended") - f.pmod("ended", width), "queue": _series_name(queues)}
    )
    result = (
        intervals.groupingSets([["since"], ["queue", "since"]], "queue", "since")
        .agg(f.grouping("queue").alias("together"), *_aggregates())
        .orderBy("since", "queue")
        .collect()
    )
    overall = [_stats(row) for row in result if row["together"]]
    return span, overall, [_stats(row, "queue") for row in result if not row["together"]]


def _series_name(queues: list[DeliveryStats]) -> Column:
    names = [item.queue for item in queues[:MAX_SERIES]]
    return f.when(f.col("queue").isin(names), f.col("queue")).otherwise(f.lit(OTHERS))


def _attempts(rows: DataFrame, queues: list[DeliveryStats]) -> list[Attempt]:
    outcome = f.col("outcome")
    result = (
        rows.where(f.col("attempt") > 0)
        .groupBy(
            _series_name(queues).alias("queue"),
            f.least("attempt", f.lit(MAX_ATTEMPT)).alias("attempt"),
        )
        .agg(
            f.count_if(outcome == "acked").alias("acked"),
            f.count_if(outcome == "dead").alias("dead"),
            f.count_if(outcome.isin(*RETRY_OUTCOMES)).alias("again"),
        )
        .orderBy("queue", "attempt")
        .collect()
    )
    return [Attempt(**row.asDict()) for row in result]


def _slowest(rows: DataFrame) -> tuple[list[SlowDelivery], list[SlowDelivery]]:
    """Return the deliveries with the longest run times and the longest wait times."""

    def longest(column: str) -> list[SlowDelivery]:
        order = [f.desc(name) for name in (column, "id", "group", "attempt")]
        top = (
            rows.where(f.col(column).isNotNull())
            .select(*SlowDelivery.__struct_fields__)
            .orderBy(*order)
        )
        return [_slow(row) for row in top.limit(MAX_SLOWEST).collect()]

    return longest("run"), longest("wait")


def _slow(row: Row) -> SlowDelivery:
    values: dict[str, Any] = row.asDict()
    for name in ("wait", "run"):
        if values[name] is not None:
            values[name] /= _MICRO
    return SlowDelivery(**{**values, "started": from_micros(values["started"])})


def _failures(rows: DataFrame) -> list[Failure]:
    """Group failed deliveries by fingerprint, queue and group, most frequent first."""
    outcome = f.col("outcome")
    named = rows.withColumn("nothing", f.lit(None).cast("string"))
    result = (
        with_fingerprints(named, "outcome", "nothing")
        .transform(_rank_by_recency, "ended_at", "fingerprint", "queue", "group")
        .groupBy("fingerprint", "queue", "group")
        .agg(
            f.max_by(
                f.struct("type", "place", "message", "error_traceback"),
                sort_key("ended_at", "id", "message"),
            ).alias("latest"),
            f.count(f.lit(1)).alias("deliveries"),
            *(f.count_if(outcome == o).alias(o) for o in ("timed_out", "crashed", "dead")),
            f.count_if(_is_dead_by_timeout()).alias("dead_timed_out"),
            f.unix_micros(f.min("ended_at")).alias("first"),
            f.unix_micros(f.max("ended_at")).alias("last"),
            _sample_ids(),
        )
        .orderBy(f.desc("deliveries"), "fingerprint", "queue", "group")
        .limit(MAX_CAUSES)
        .collect()
    )
    return [
        Failure(
            **_cause(row),
            traceback=row["latest"]["error_traceback"] or "",
            dead_timed_out=row["dead_timed_out"],
            **{name: row[name] for name in ("deliveries", "timed_out", "crashed", "dead")},
        )
        for row in result
    ]


def _letters(rows: DataFrame) -> tuple[list[DeadLetterStats], int]:
    """Return the dead letters grouped by cause, most frequent first, and their total."""
    observation = Observation()
    counted = rows.observe(observation, f.count(f.lit(1)).alias("letters"))
    result = (
        with_fingerprints(counted, "reason", "detail")
        .transform(_rank_by_recency, "died_at", "reason", "fingerprint", "queue", "group")
        .groupBy("reason", "fingerprint", "queue", "group")
        .agg(
            f.max_by(f.struct("type", "place", "message"), sort_key("died_at", "id")).alias(
                "latest"
            ),
            f.count(f.lit(1)).alias("letters"),
            f.unix_micros(f.min("died_at")).alias("first"),
            f.unix_micros(f.max("died_at")).alias("last"),
            _sample_ids(),
        )
        .orderBy(f.desc("letters"), "fingerprint", "reason", "queue", "group")
        .limit(MAX_CAUSES)
        .collect()
    )
    letters = [
        DeadLetterStats(**_cause(row), reason=row["reason"], letters=row["letters"])
        for row in result
    ]
    # Spark may optimize the observation away if the input is empty.
    return letters, int(observation.get["letters"]) if letters else 0


def _rank_by_recency(rows: DataFrame, time: str, *keys: str) -> DataFrame:
    window = Window.partitionBy(*keys).orderBy(f.desc(time), f.desc("id"))
    return rows.withColumn("recency", f.row_number().over(window))


def _sample_ids() -> Column:
    """Aggregate the distinct ids of the most recent rows."""
    recent = f.collect_list(f.when(f.col("recency") <= _RECENT_ROWS, f.struct("recency", "id")))
    return f.slice(f.array_distinct(f.sort_array(recent)["id"]), 1, _SAMPLE_IDS).alias("ids")


def _cause(row: Row) -> dict[str, Any]:
    latest = row["latest"]
    return {
        **{name: row[name] for name in ("fingerprint", "queue", "group", "ids")},
        **{name: latest[name] or "" for name in ("type", "place", "message")},
        "first": from_micros(row["first"]),
        "last": from_micros(row["last"]),
    }


def _optional_time(micros: int | None) -> datetime | None:
    return None if micros is None else from_micros(micros)
