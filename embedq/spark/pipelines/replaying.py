"""Copy stored or archived messages into another queue, once per replay name."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from embedq.clock import Clock
from embedq.envelope.lifecycle import Outcome
from embedq.errors import InvalidOption, MessagesGone, NotRetained, short_repr
from embedq.spark.datasource.job_columns import REPLAYED_FROM
from embedq.spark.datasource.options import (
    QueueOrOptions,
    invalid_option,
    parse_read_options,
    resolve_options,
    resolve_source,
)
from embedq.spark.datasource.positions import Offset, Origin
from embedq.spark.datasource.scanner import connect, open_scanner
from embedq.spark.pipelines.batches import COLUMNS, Dataset, retry_if_compacted
from embedq.spark.pipelines.causes import from_micros, with_fingerprints
from embedq.spark.pipelines.periods import Period, TimeBound
from embedq.spark.pipelines.reading import (
    archived_queues,
    no_batches,
    read_batches,
    select_batches,
)
from embedq.spark.pipelines.storage import Directory, open_archive
from embedq.spark.sessions import expose_embedq_errors, register
from embedq.storage.read.scan import ScanSource

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

    from embedq.spark.datasource.reader import Subscription

_log = logging.getLogger("embedq.spark")

#: Read options, or an archive directory.
Source = str | Path | Mapping[str, str]

#: Columns that a copy needs.
_COPIED_COLUMNS: Final = "queue id key kind body headers priority".split()
_ERROR: Final = "error_type error_message error_traceback".split()
_MESSAGE: Final = [*_COPIED_COLUMNS, "put_at"]

#: The header that records a copy's origin as `queue/id`.
ORIGIN: Final = REPLAYED_FROM
#: Batch limits. Publishing a batch blocks all other writes.
BATCH_ROWS: Final = 50_000
BATCH_BYTES: Final = 64 << 20
#: Estimated overhead per row, excluding body and headers.
_ROW_BYTES: Final = 200
#: Positions per bucket when batch boundaries are computed.
_BUCKET_SIZE: Final = 1_000
#: The recorded `until` of a replay without one: the start of the year 9999, in ms.
_NO_END: Final = 253_370_764_800_000

Progress = Callable[[int, int], None]


@dataclass(frozen=True)
class ReplayFilter:
    """The filter arguments of `replay`, in normalized form."""

    queues: tuple[str, ...] = ()
    since: TimeBound | None = None
    until: TimeBound | None = None
    dead: bool = False
    outcomes: tuple[str, ...] = ()
    fingerprints: tuple[str, ...] = ()

    @classmethod
    def of(
        cls,
        queues: Sequence[str],
        since: TimeBound | None,
        until: TimeBound | None,
        *,
        dead: bool,
        outcomes: Sequence[str],
        fingerprints: Sequence[str],
    ) -> ReplayFilter:
        """Validate and normalize the arguments. Raises InvalidOption."""
        for name, texts in (
            ("queues", queues),
            ("outcomes", outcomes),
            ("fingerprints", fingerprints),
        ):
            if isinstance(texts, str):
                message = f"{name} must be a sequence of strings, got {short_repr(texts)}"
                raise InvalidOption(message, hint=f"pass [{short_repr(texts)}]", argument=name)
        known = [outcome.name.lower() for outcome in Outcome]
        for outcome in outcomes:
            if outcome not in known:
                raise invalid_option("outcomes", outcome, f"must be one of {', '.join(known)}")
        if dead and outcomes:
            raise InvalidOption(
                "dead=True and outcomes are mutually exclusive",
                hint=(
                    'use dead=True for current dead letters, or outcomes=["dead"] to search '
                    "the history"
                ),
                argument="dead",
            )
        # Fingerprints without outcomes refer to dead letters, as in triage().
        return cls(
            tuple(sorted(set(queues))),
            since,
            until,
            dead or bool(fingerprints and not outcomes),
            tuple(sorted(set(outcomes))),
            tuple(sorted(set(fingerprints))),
        )

    @property
    def feed(self) -> ScanSource:
        """The table that the filter applies to."""
        if self.outcomes:
            return "history"
        return "dead" if self.dead else "messages"

    def name(self, place: str) -> str:
        """Return the default replay name, which does not depend on the current time.

        Target queues store this hash. Changing it would replay every message again.
        """
        identity = repr((place, self.queues, self.since, self.until, self.feed, self.outcomes))
        return sha256(f"{identity}{self.fingerprints}".encode()).hexdigest()[:16]


class ReplaySource:
    """Reads messages, history and dead letters from a database or an archive."""

    def __init__(self, spark: SparkSession, source: Source) -> None:
        self._spark = spark
        self._options: dict[str, str] | None = None
        self._folder: Directory | None = None
        #: The datasets of an archive.
        self.datasets: dict[str, Dataset] = {}
        #: Source queues without `retain=`.
        self.unretained: list[str] = []
        #: The state of the database when the replay began, or None for an archive.
        self.snapshot: Subscription | None = None
        if isinstance(source, Mapping):
            self._options = {name.lower(): value for name, value in source.items()}
        else:
            self._folder = open_archive(spark, source)
            self.datasets = {include: Dataset(self._folder / include) for include in COLUMNS}

    @property
    def place(self) -> str:
        """A string that identifies the source in the default replay name."""
        if self._options is None:
            return str(self._folder)
        settings = self._options
        where = settings.get("endpoint") or settings.get("path", "")
        return f"{where} {settings.get('subscribe') or settings.get('subscribepattern')}"

    def queues(self, filters: ReplayFilter) -> list[str]:
        """Return the queues that are read. Raises QueueNotFound, InvalidOption, NotRetained."""
        if self._options is None:
            return self._archived(filters)
        from embedq.spark.datasource.reader import Subscription  # noqa: PLC0415

        read_options = parse_read_options({**self._options, "include": filters.feed})
        with open_scanner(read_options) as place:
            subscription = Subscription(place, read_options)
        names = {subscription.info.queues[number]: number for number in subscription.queues}
        found = _select_queues(filters, names, "the source")
        self.unretained = [name for name in found if names[name] not in subscription.info.retained]
        if filters.feed == "history" and self.unretained:
            raise NotRetained(
                f"cannot filter by outcome: queue {self.unretained[0]!r} retains no history",
                hint="set retain= on the queue, or replay dead letters, which are always kept",
            )
        return found

    def resume(self, feed: ScanSource, offset: Offset) -> int:
        """Return the position after which rows are new. Raises MessagesGone if it is unknown."""
        if self._options is None:
            return offset.seq
        from embedq.spark.datasource.reader import Subscription  # noqa: PLC0415

        read_options = parse_read_options({**self._options, "include": feed})
        with open_scanner(read_options) as scanner:
            self.snapshot = Subscription(scanner, read_options)
            if offset.seq < 0 or not (mismatch := self.snapshot.mismatch(offset)):
                return offset.seq
            if offset.epoch is None:  # the located position can precede copied rows
                raise MessagesGone(
                    f"the replay's {mismatch}",
                    hint="pass a new name=, and the time of the restore as since=",
                )
            _log.warning("the replay's %s; continuing with the new rows", mismatch)
            return self.snapshot.locate(offset)

    def _archived(self, filters: ReplayFilter) -> list[str]:
        dataset = self._dataset(filters.feed)
        names = sorted(retry_if_compacted([dataset], lambda: archived_queues(dataset)))
        return _select_queues(filters, names, str(self._folder))

    def feed(self, feed: ScanSource, columns: Sequence[str], period: Period) -> DataFrame:
        """Read one table. Rows whose message was put outside `period` may be omitted."""
        from embedq.spark.datasource.columns import schema_of  # noqa: PLC0415

        known = schema_of(feed)
        schema = ", ".join(f"`{name}` {known[name].dataType.simpleString()}" for name in columns)
        if self._options is None:
            batches = select_batches(self._dataset(feed), period, "put_at")
            return read_batches(self._spark, batches, schema)
        settings = {**self._options, "include": feed}
        if feed == "messages" and period.since is not None:
            settings["startingtimestamp"] = str(period.since)
        return self._spark.read.format("embedq").options(**settings).schema(schema).load()

    def _dataset(self, feed: ScanSource) -> Dataset:
        if self.datasets[feed].last_number() < 0:
            raise no_batches(cast("Directory", self._folder), feed, "source")
        return self.datasets[feed]


def _select_queues(filters: ReplayFilter, names: Collection[str], source: str) -> list[str]:
    """Return the names that the filter selects. Raise InvalidOption for an unknown queue."""
    if missing := set(filters.queues) - set(names):
        known = ", ".join(sorted(names))
        raise InvalidOption(
            f"queues must name queues in {source}, got {short_repr(min(missing))}",
            hint=f"choose from: {known}" if names else "choose a source that has rows",
            argument="queues",
        )
    return [name for name in names if not filters.queues or name in filters.queues]


def select(reader: ReplaySource, filters: ReplayFilter, period: Period) -> DataFrame:
    """Return the matching messages with their `position`, its `time`, and `put_at`.

    Messages that match the same filter and period later always have higher positions. `body` is
    NULL if the history refers to a message that is no longer stored.
    """
    from pyspark.sql import functions as f  # noqa: PLC0415

    if filters.feed == "history":
        rows = _delivered(reader, filters, period)
    elif filters.feed == "dead":
        columns = [*_MESSAGE, "number", "died_at"]
        if filters.fingerprints:
            columns += ["reason", "detail", *_ERROR]
        letters = reader.feed("dead", columns, period)
        if filters.fingerprints:
            found = with_fingerprints(letters, "reason", "detail")
            letters = found.where(found.fingerprint.isin(list(filters.fingerprints)))
        # A message that was dead-lettered in several groups is selected once. A restored database
        # issues ids again, so the put time is part of a message's identity.
        first = [f.min_by(name, "number").alias(name) for name in _COPIED_COLUMNS if name != "id"]
        first += [f.min("number").alias("position"), f.min("died_at").alias("time")]
        rows = letters.groupBy("id", "put_at").agg(*first)
    else:
        rows = reader.feed("messages", ["seq", *_MESSAGE], period)
        rows = rows.withColumns({"position": rows.seq, "time": rows.put_at})
    if filters.queues:
        rows = rows.where(f.col("queue").isin(list(filters.queues)))
    return period.filter(rows, "put_at").select("position", "time", *_MESSAGE)


def _delivered(reader: ReplaySource, filters: ReplayFilter, period: Period) -> DataFrame:
    """Return each message with a matching delivery, at the position of the first."""
    from pyspark.sql import Window, functions as f  # noqa: PLC0415

    columns = ["id", "queue", "closed", "ended_at", "outcome", "put_at"]
    ended = reader.feed("history", columns + _ERROR if filters.fingerprints else columns, period)
    ended = ended.where(ended.outcome.isin(list(filters.outcomes)))
    if filters.fingerprints:
        found = with_fingerprints(ended, "outcome", "outcome")
        ended = found.where(found.fingerprint.isin(list(filters.fingerprints)))
    first = f.min("closed").alias("position"), f.min("ended_at").alias("time")
    firsts = ended.groupBy("id", "queue", "put_at").agg(*first)
    # The history lacks the put time of a deleted message. Such a row matches by id alone.
    is_only = f.count("put_at").over(Window.partitionBy("id")) == 0
    firsts = firsts.withColumn("keep", firsts.put_at.isNotNull() | is_only).where("keep")
    bodies = reader.feed("messages", [name for name in _MESSAGE if name != "queue"], period)
    same = (firsts.id == bodies.id) & f.coalesce(firsts.put_at == bodies.put_at, f.lit(True))
    return firsts.join(bodies, same, "left").drop(bodies.id, bodies.put_at)


class Replayed(NamedTuple):
    """The result of `replay`.

    Attributes:
        found: The number of matching messages.
        put: The number of messages copied by this run.
        batches: The number of batches published.
        gone: Matches that appear in the history but whose bodies are no longer stored.
        name: The name under which progress is recorded.
    """

    found: int
    put: int
    batches: int
    gone: int
    name: str


class _Batch(NamedTuple):
    """Messages with a position in (after, through]."""

    after: int
    through: int
    messages: int


#: A batch, with the rows from which it is taken and the progress that it records.
_Write = tuple["DataFrame", _Batch, Origin]


@expose_embedq_errors()
def replay(
    spark: SparkSession,
    source: str | Path | QueueOrOptions,
    to: QueueOrOptions,
    *,
    queues: Sequence[str] = (),
    since: TimeBound | None = None,
    until: TimeBound | None = None,
    dead: bool = False,
    outcomes: Sequence[str] = (),
    fingerprints: Sequence[str] = (),
    name: str | None = None,
    same_queue: bool = False,
    progress: Progress | None = None,
    clock: Clock | None = None,
    **overrides: object,
) -> Replayed:
    """Copy stored or archived messages into another queue.

    A copy keeps the body, content type, headers, ordering key and priority, and gains the header
    `replayed-from`. Delay, expiry and dedup key are not copied. Copies are ordered by put, by
    dead-lettering, or by the first matching delivery, depending on the filter.

    The target queue records progress under `name` for a year, so repeating a call copies only new
    messages, even after an interruption. Do not run one name concurrently. After a restore of
    the source database, the replay continues with the messages that were added since then.

    Args:
        spark: The session.
        source: A queue, read options, or the path or URI of an archive.
        to: The target queue, or its `spark_options()`.
        queues: Copy only from these queues.
        since: Copy messages put at or after this time. A timedelta means that long ago.
        until: Copy messages put before this time.
        dead: Copy dead letters, leaving them in place.
        outcomes: Copy messages that had a delivery with one of these outcomes.
        fingerprints: Copy dead letters with these fingerprints or, with `outcomes`, messages whose
            deliveries failed with them.
        name: The replay name. Defaults to a hash of the source and the filters.
        same_queue: Allow the target to be a source queue. Copies are then not copied again.
        progress: Called after each batch with the copied and the total message count.
        clock: The clock for relative times.
        **overrides: Read options to add or replace, such as `minPartitions`.

    Returns:
        The number of matching and copied messages.

    Raises:
        MissingExtra: PySpark 4.0 or later is not installed.
        InvalidOption: An argument is invalid, or the target is a source without `same_queue`.
        QueueNotFound: A source or target queue does not exist.
        MessagesGone: The source was restored, and the new messages cannot be determined.
        NotRetained: The source retains no messages or history to select from.
        StorageError: A committed file of the archive is missing or has the wrong number of rows.
        NoHost: No process hosts the target queue.
    """
    register(spark)
    filters = ReplayFilter.of(
        queues, since, until, dead=dead, outcomes=outcomes, fingerprints=fingerprints
    )
    period = Period.of(since, until, clock)
    target = _Target(resolve_options(to, {}, "to"), name or "")
    reader = ReplaySource(spark, resolve_source(source, overrides))
    target.name = name or filters.name(reader.place)
    offset, last_time, last_until = target.read_progress()
    source_queues = reader.queues(filters)
    if target.queue in source_queues and not same_queue:
        raise InvalidOption(
            f"queue {target.queue!r} is both a source and the target of the replay",
            hint="choose another target, or pass same_queue=True (--same-queue)",
            argument="same_queue",
        )

    last_position, snapshot = reader.resume(filters.feed, offset), reader.snapshot

    def load() -> tuple[DataFrame, int, int, int | None]:
        matching = select(reader, filters, period)
        if snapshot is not None:  # it does not know the epochs of later rows
            matching = matching.where(matching.position <= snapshot.head)
        rows = _copies(matching, include_copies=target.queue not in source_queues).persist()
        try:
            return rows, *_count(rows, last_position, last_time if snapshot is None else None)
        except BaseException:
            rows.unpersist()
            raise

    selected, found, gone, time = retry_if_compacted(list(reader.datasets.values()), load)
    try:
        if (
            not found
            and offset.seq < 0
            and filters.feed == "messages"
            and reader.unretained == source_queues != []
        ):
            raise NotRetained(
                f"nothing to replay: queue {source_queues[0]!r} does not retain settled messages",
                hint=(
                    "set retain= on the queue, or replay dead letters (dead=True, --dead) or "
                    "an archive"
                ),
            )
        stored = selected.where(selected.body.isNotNull())
        # The progress covers the matches up to a position that were put before a time. The first
        # writes advance the time, and the others the position.
        writes: list[_Write] = []
        until_ms = _NO_END if period.until is None else period.until
        if last_until is not None and last_until < until_ms and filters.feed != "messages":
            passed = _passed_over(stored, last_position, last_until)
            for batch in _plan_batches(passed):
                origin = Origin(end=offset.to_json(), time=last_time, until=batch.through + 1)
                writes.append((passed, batch, origin))
        pending = stored.where(stored.position > last_position)
        for batch in _plan_batches(pending):
            end = Offset(batch.through) if snapshot is None else snapshot.offset(batch.through)
            origin = Origin(end=end.to_json(), time=time, until=max(until_ms, last_until or 0))
            writes.append((pending, batch, origin))
        put = target.write_all(writes, progress)
    finally:
        selected.unpersist()
    return Replayed(found, put, len(writes), gone, target.name)


class _Target:
    """The target queue and the replay name."""

    def __init__(self, options: Mapping[str, str], name: str) -> None:
        self._options = options
        self.queue = self._options.get("queue", "")
        self.name = name
        self._newest = -1
        if not self.queue or not (self._options.get("endpoint") or self._options.get("path")):
            raise InvalidOption(
                "to= must contain the options queue and endpoint",
                hint="pass spark_options() of the target queue",
                argument="to",
            )

    @property
    def _sink(self) -> str:
        return f"replay:{self.name}"

    def read_progress(self) -> tuple[Offset, int | None, int | None]:
        """Return the offset (or -1), its time and its `until`. Raises QueueNotFound or NoHost."""
        settings = self._options
        place = settings.get("endpoint") or settings["path"]
        with connect(place, settings.get("keys") or None, "replay") as admin:
            admin.info(self.queue)
            newest = admin.newest_batch(self.queue, self._sink)
            origin = Origin.published(admin, self.queue, self._sink, newest)
        self._newest = -1 if newest is None else newest
        offset = Offset.parse(origin.end) if origin.end else Offset(self._newest)
        return offset, origin.time, origin.until

    def write_all(self, writes: Sequence[_Write], progress: Progress | None) -> int:
        """Publish the batches in order, and return the number of their messages."""
        total = sum(batch.messages for _, batch, _ in writes)
        put = 0
        for rows, batch, origin in writes:
            self.write(rows, batch, origin)
            put += batch.messages
            if progress is not None:
                progress(put, total)
        return put

    def write(self, rows: DataFrame, batch: _Batch, origin: Origin) -> None:
        """Publish one batch in position order, unless it is already published."""
        part = rows.where((rows.position > batch.after) & (rows.position <= batch.through))
        # In stored data without an origin, the batch id is the position. Ids must continue above
        # it, and must also grow after a restore.
        self._newest = max(batch.through, self._newest + 1)
        (
            part.orderBy("position", "id")
            .select("body", "kind", "headers", "key", "priority")
            .write.format("embedq")
            .mode("append")
            .options(**self._options, sinkid=self._sink, batchid=str(self._newest))
            .options(olderbatches="skip", _origin=origin.encode())
            .save()
        )


def _copies(selected: DataFrame, *, include_copies: bool) -> DataFrame:
    """Add the origin header and an estimated `size` column."""
    from pyspark.sql import functions as f  # noqa: PLC0415

    headers = f.coalesce("headers", f.expr("cast(map() AS map<string,string>)"))
    if not include_copies:
        selected = selected.where(~f.map_contains_key(headers, ORIGIN))
    others = f.map_filter(headers, lambda header, _: header != ORIGIN)
    origin = f.create_map(f.lit(ORIGIN), f.concat_ws("/", "queue", "id"))
    size = f.coalesce(f.octet_length("body"), f.lit(0)) + f.octet_length(f.to_json("headers"))
    return selected.withColumn("headers", f.map_concat(others, origin)).withColumn(
        "size", size + _ROW_BYTES
    )


def _passed_over(rows: DataFrame, position: int, until: int) -> DataFrame:
    """Return the rows up to `position` that `until` has excluded, positioned by put time in ms."""
    from pyspark.sql import functions as f  # noqa: PLC0415

    put_ms = f.unix_millis("put_at")
    return rows.where((rows.position <= position) & (put_ms >= until)).withColumn(
        "position", put_ms
    )


def _count(selected: DataFrame, position: int, time: int | None) -> tuple[int, int, int | None]:
    """Return the numbers of rows and of missing bodies, and the latest time of a position.

    An archive does not store epochs. Raises MessagesGone if a position up to `position` was
    assigned after `time`, because a restored database has then assigned it again.
    """
    from pyspark.sql import functions as f  # noqa: PLC0415

    micros, is_passed = f.unix_micros("time"), selected.position <= position
    is_later = micros > f.lit(time)
    first_new = f.min(f.when(is_later | ~is_passed, f.unix_micros("put_at")))
    totals = f.count(f.lit(1)), f.count("body"), f.max(micros), f.bool_or(is_passed & is_later)
    [(found, bodies, latest, is_reused, first_put)] = selected.agg(*totals, first_new).collect()
    if is_reused:
        since = from_micros(first_put or 0)
        raise MessagesGone(
            f"the replay has reached position {position}, but the archive has newer rows at or "
            "before it: their database was restored or replaced",
            hint="to copy them and every other match that was put from then on, even if it was "
            "already copied, pass a new name= and "
            f"since=datetime.fromisoformat({since.isoformat()!r}) in this and later calls",
        )
    return found, found - bodies, latest


def _plan_batches(rows: DataFrame) -> Iterator[_Batch]:
    """Split rows into batches. Rows with the same position stay together."""
    from pyspark.sql import functions as f  # noqa: PLC0415

    def counted(frame: DataFrame, by: str) -> list[tuple[int, int, int, int]]:
        sums = frame.groupBy(by).agg(
            f.max("position").alias("last"), f.count(f.lit(1)), f.sum("size")
        )
        return [(row[0], row[1], row[2], row[3]) for row in sums.orderBy("last").collect()]

    buckets = rows.withColumn("band", f.floor(rows.position / _BUCKET_SIZE))
    parts = counted(buckets, "band")
    large = [band for band, _, count, size in parts if count > BATCH_ROWS or size > BATCH_BYTES]
    if large:
        parts = [part for part in parts if part[0] not in large]
        parts += counted(buckets.where(buckets.band.isin(large)), "position")
        parts.sort(key=lambda part: part[1])
    ends = [-1]
    counts: list[int] = []
    batch_bytes = 0
    for _, last, count, size in parts:
        if counts and counts[-1] + count <= BATCH_ROWS and batch_bytes + size <= BATCH_BYTES:
            ends[-1] = last
            counts[-1] += count
            batch_bytes += size
        else:
            ends.append(last)
            counts.append(count)
            batch_bytes = size
    for (after, through), messages in zip(pairwise(ends), counts, strict=True):
        yield _Batch(after, through, messages)
