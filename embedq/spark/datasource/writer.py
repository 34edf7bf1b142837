"""Batch and streaming writers: tasks stage rows, and one commit publishes them.

Spark calls `write` on an executor for every task attempt. It calls `commit` or `abort` once per
batch, in a separate Python process on the driver's machine.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from difflib import get_close_matches
from hashlib import blake2b
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, cast
from uuid import uuid4

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from pyspark import TaskContext
from pyspark.sql.datasource import (
    DataSourceArrowWriter,
    DataSourceStreamWriter,
    WriterCommitMessage,
)
from pyspark.sql.types import (
    BinaryType,
    ByteType,
    DataType,
    DecimalType,
    DoubleType,
    FloatType,
    IntegerType,
    LongType,
    MapType,
    ShortType,
    StringType,
    StructType,
    TimestampType,
)

from embedq.broker.puts.staging import (
    RESTART_HINT,
    SINGLE_USE_PREFIX,
    MessageSpec,
    MessageSpecs,
    PlainBodies,
    Published,
    encode_messages,
)
from embedq.clock import SystemClock, parse_duration
from embedq.errors import (
    InvalidOption,
    InvalidPayload,
    MessagesGone,
    QueueFull,
    QueueNotFound,
)
from embedq.ipc.spark_credentials import refuse_passwords
from embedq.limits import LIMITS
from embedq.names import check_key, check_queue_name
from embedq.payload import BYTES, CONTENT_TYPES, TEXT
from embedq.spark.datasource.attempts import (
    BATCH_ID_PROPERTY,
    QUERY_ID_PROPERTY,
    check_first_write,
    check_retry,
    run_of_task,
)
from embedq.spark.datasource.options import READ_OPTIONS, invalid_option
from embedq.spark.datasource.positions import SEQ_MAX, Origin
from embedq.spark.datasource.scanner import connect
from embedq.storage.staged import Part

if TYPE_CHECKING:
    from embedq.broker.admin import Admin

_INTEGER_TYPES: Final = (ByteType, ShortType, IntegerType, LongType)
_NUMERIC_TYPES: Final = (*_INTEGER_TYPES, FloatType, DoubleType, DecimalType)

#: Writable columns, each with a description and the list of accepted types.
COLUMNS: Final[Mapping[str, tuple[str, tuple[type[DataType], ...]]]] = {
    "body": ("binary or string", (BinaryType, StringType)),
    "value": ("binary or string", (BinaryType, StringType)),
    "headers": ("map<string,string>", (MapType,)),
    "kind": ("string", (StringType,)),
    "key": ("string", (StringType,)),
    "priority": ("an integer", _INTEGER_TYPES),
    "delay_s": ("a number", _NUMERIC_TYPES),
    "due_at": ("timestamp", (TimestampType,)),
    "expires_at": ("timestamp", (TimestampType,)),
    "dedup_key": ("string", (StringType,)),
    "max_attempts": ("an integer", _INTEGER_TYPES),
}
#: Source columns that the broker assigns.
_READ_ONLY_COLUMNS: Final = ("id", "seq", "queue", "put_at")

_log = logging.getLogger("embedq.spark")
_OPTION_NAMES: Final = (
    "endpoint path keys queue sinkid batchid mode olderbatches puttimeout".split()
)

#: Approximate body bytes per chunk: enough to amortize a request, and cheap to copy.
CHUNK_BYTES: Final = 4 * 1024 * 1024

#: Delay between attempts to write to a full queue.
_RETRY_INTERVAL_S: Final = 0.5


class WriteOptions(NamedTuple):
    """Validated write options.

    `sink` and `batch` identify a batch for deduplication; None means that the streaming query
    supplies the value. `body` is the name of the body column. `timeout_s` limits the wait for
    space in a full queue. If `consecutive` is set, a batch requires the previous one. `strict`
    also requires it of a sink that has published nothing to the queue. The batch's origin comes
    from `checkpoint`, or else from `origin`, an internal option that `replay` sets. `run` is an
    internal option that identifies the run of the query whose `foreachBatch` function writes.
    """

    endpoint: str
    keys: str | None
    queue: str
    sink: str | None
    batch: int | None
    direct: bool
    older: Literal["error", "skip"]
    consecutive: bool
    strict: bool
    timeout_s: float
    columns: tuple[str, ...]
    body: str
    checkpoint: str | None
    origin: str
    run: str | None


def parse_write_options(
    options: Mapping[str, str], schema: StructType, *, streaming: bool, overwrite: bool
) -> WriteOptions:
    """Validate write options and columns. Raises InvalidOption or InvalidPayload."""
    settings = {name.lower(): value for name, value in options.items()}
    for name in settings:
        suggestions = get_close_matches(name, _OPTION_NAMES, 1, 0.8)
        if suggestions and name not in _OPTION_NAMES and name not in map(str.lower, READ_OPTIONS):
            raise InvalidOption(
                f"unknown write option {name!r}",
                hint=f"did you mean `{suggestions[0]}`?",
                argument=name,
            )
    if overwrite:
        raise InvalidOption(
            "a queue cannot be overwritten",
            hint="use mode('append'), or for streams outputMode('append')",
            argument="mode",
        )
    refuse_passwords(settings)
    endpoint = settings.get("endpoint") or settings.get("path")
    if not endpoint:
        raise InvalidOption(
            "the option endpoint is required for writing",
            hint="pass queue.spark_options(), or set `endpoint` to the argument of Broker",
            argument="endpoint",
        )
    queue = settings.get("queue", "")
    check_queue_name(queue)
    mode, older = settings.get("mode", "atomic"), settings.get("olderbatches", "error")
    if mode not in {"atomic", "direct"}:
        raise invalid_option("mode", mode, "must be atomic or direct")
    if older not in {"error", "skip"}:
        raise invalid_option("olderBatches", older, "must be error or skip")
    # Like the other read options, it can have any value in a write.
    fail_on_data_loss = settings.get("failondataloss", "").lower()
    sink, batch = _parse_sink(settings, streaming=streaming)
    columns, body = _check_columns(schema)
    timeout = settings.get("puttimeout", "60s")
    try:
        timeout_s = parse_duration(float(timeout) if timeout.isdigit() else timeout, "putTimeout")
    except InvalidOption as error:
        raise invalid_option(
            "putTimeout", timeout, "must be a duration such as 60s or 5m"
        ) from error
    return WriteOptions(
        endpoint=endpoint,
        keys=settings.get("keys") or None,
        queue=queue,
        sink=sink,
        batch=batch,
        direct=mode == "direct",
        older=cast('Literal["error", "skip"]', older),
        # Spark commits every batch of a stream, even an empty one. Other callers can skip numbers.
        consecutive=streaming and fail_on_data_loss != "false",
        strict=fail_on_data_loss == "true",
        timeout_s=timeout_s,
        columns=columns,
        body=body,
        checkpoint=settings.get("checkpointlocation"),
        origin=settings.get("_origin", "{}"),
        run=settings.get("_run"),
    )


def _parse_sink(settings: Mapping[str, str], *, streaming: bool) -> tuple[str | None, int | None]:
    sink, batch = settings.get("sinkid") or None, settings.get("batchid")
    if sink is not None:
        check_key(sink, "sinkId")
        if sink.startswith(SINGLE_USE_PREFIX):
            raise invalid_option(
                "sinkId", sink, f"must not start with the reserved prefix {SINGLE_USE_PREFIX!r}"
            )
    if streaming:
        if batch is not None:
            raise invalid_option(
                "batchId", batch, "is only allowed in batch writes such as foreachBatch"
            )
        return sink, None
    if batch is None and sink is None:
        return f"{SINGLE_USE_PREFIX}{uuid4().hex}", 0
    if batch is None or sink is None:
        missing, present = ("batchId", "sinkId") if batch is None else ("sinkId", "batchId")
        raise InvalidOption(
            f"{present} requires {missing}",
            hint=(
                "in foreachBatch, set batchId to the batch number and sinkId to a unique name "
                "for this write; otherwise omit both"
            ),
            argument=missing,
        )
    if not batch.isdecimal() or int(batch) > SEQ_MAX:
        raise invalid_option("batchId", batch, "must be a non-negative integer")
    return sink, int(batch)


def _check_columns(schema: StructType) -> tuple[tuple[str, ...], str]:
    names = tuple(field.name for field in schema.fields)
    bodies = [name for name in names if name in {"body", "value"}]
    if len(bodies) != 1:
        raise _column_error(f"expected exactly one column named body or value, got {names}")
    if "delay_s" in names and "due_at" in names:
        raise _column_error("the columns delay_s and due_at are mutually exclusive")
    for field in schema.fields:
        if field.name not in COLUMNS:
            problem = (
                "is assigned by the broker"
                if field.name in _READ_ONLY_COLUMNS
                else "is not a message field"
            )
            raise _column_error(f"the column {field.name!r} {problem}")
        text, kinds = COLUMNS[field.name]
        kind = field.dataType
        valid = isinstance(kind, kinds)
        if isinstance(kind, MapType):
            valid = isinstance(kind.keyType, StringType) and isinstance(kind.valueType, StringType)
        if not valid:
            raise _column_error(f"column {field.name!r} must be {text}, got {kind.simpleString()}")
    return names, bodies[0]


def _column_error(message: str) -> InvalidPayload:
    return InvalidPayload(
        message,
        hint=(
            "use embedq.spark.write() for ordinary rows, or select body (binary or string) and "
            f"optionally {', '.join(name for name in COLUMNS if name not in {'body', 'value'})}"
        ),
    )


class _Chunk(NamedTuple):
    """An encoded chunk and its rows."""

    data: bytes
    rows: list[Any]

    def digest(self) -> int:
        """Return a hash whose sum over chunks does not depend on the order of the rows."""
        encoded = (row if isinstance(row, bytes) else encode_messages(row) for row in self.rows)
        return sum(int.from_bytes(blake2b(row, digest_size=7).digest()) for row in encoded)


def encode_chunks(
    batches: Iterable[pa.RecordBatch], body: str, columns: Sequence[str]
) -> Iterator[_Chunk]:
    """Encode rows into chunks, in order. Raises InvalidPayload for a NULL body."""
    plain: int | None = None
    pending: list[Any] = []
    size = 0
    for batch in batches:
        if not batch.num_rows:
            continue
        column = batch.column(columns.index(body))
        is_binary = pa.types.is_binary(column.type) or pa.types.is_large_binary(column.type)
        kind = BYTES if is_binary else TEXT
        rows, sizes = _bodies(column, body)
        previous, plain = plain, _plain_kind(batch, columns, body, kind)
        if pending and plain != previous:
            yield _encode_chunk(pending, previous)
            pending, size = [], 0
        messages = _messages(batch, columns, rows, kind) if plain is None else rows
        total = sum(sizes)
        if size + total <= CHUNK_BYTES and len(pending) + len(rows) <= LIMITS.batch_messages:
            pending += messages
            size += total
            continue
        for row, length in zip(messages, sizes, strict=True):
            if pending and (size + length > CHUNK_BYTES or len(pending) == LIMITS.batch_messages):
                yield _encode_chunk(pending, plain)
                pending, size = [], 0
            pending.append(row)
            size += length
    if pending:
        yield _encode_chunk(pending, plain)


def _plain_kind(batch: pa.RecordBatch, columns: Sequence[str], body: str, kind: int) -> int | None:
    """Return the kind that all rows share, or None if they differ or a row has an option."""
    kinds = {kind}
    for name, column in zip(columns, batch.columns, strict=True):
        if name == "kind":
            kinds = set(_kinds(pc.unique(column), kind))
        elif name == "priority":
            if pc.any(pc.not_equal(column, 0)).as_py():
                return None
        elif name != body and column.null_count < len(column):
            return None
    return kinds.pop() if len(kinds) == 1 else None


def _encode_chunk(rows: list[Any], plain_kind: int | None) -> _Chunk:
    messages = MessageSpecs(rows) if plain_kind is None else PlainBodies(plain_kind, rows)
    return _Chunk(encode_messages(messages), rows)


def _bodies(column: pa.Array, name: str) -> tuple[list[bytes], list[int]]:
    if column.null_count:
        raise InvalidPayload(
            f"column {name!r} is NULL in {column.null_count} of {len(column)} rows",
            hint=f"filter out those rows, or use coalesce({name}, '')",
        )
    lengths: list[int] = pc.binary_length(column).to_pylist()
    kind = pa.large_binary() if pa.types.is_large_string(column.type) else pa.binary()
    values: list[bytes] = column.cast(kind).to_pylist()
    return values, lengths


def _messages(
    batch: pa.RecordBatch, columns: Sequence[str], bodies: list[bytes], kind: int
) -> list[MessageSpec]:
    nulls = pa.nulls(len(bodies))
    values = dict.fromkeys(COLUMNS, nulls) | dict(zip(columns, batch.columns, strict=True))
    delays = values["delay_s"].cast(pa.float64()).to_pylist()
    return [
        MessageSpec(*fields)
        for fields in zip(
            bodies,
            _kinds(values["kind"], kind),
            [dict(pairs) if pairs else None for pairs in values["headers"].to_pylist()],
            [priority or 0 for priority in values["priority"].to_pylist()],
            [None if delay is None else round(delay * 1000) for delay in delays],
            _times(values["due_at"]),
            _times(values["expires_at"]),
            *(values[name].to_pylist() for name in ("dedup_key", "key", "max_attempts")),
            strict=True,
        )
    ]


def _times(column: pa.Array) -> list[Any]:
    micros = column.cast(pa.timestamp("us", "UTC")).cast(pa.int64())
    return [None if value is None else value // 1000 for value in micros.to_pylist()]


def _kinds(column: pa.Array, kind: int) -> list[int]:
    numbers: dict[str | None, int] = {name: number for number, name in CONTENT_TYPES.items()}
    numbers[None] = kind
    names = column.to_pylist()
    unknown = set(names) - numbers.keys()
    if unknown:
        raise InvalidPayload(
            f"column 'kind' contains the unknown content type {min(unknown)!r}",
            hint=f"use one of {', '.join(CONTENT_TYPES.values())}, or NULL",
        )
    return [numbers[name] for name in names]


@dataclass(frozen=True)
class TaskResult(WriterCommitMessage):
    """A task's result. `part` is None if it staged no rows.

    Only the tasks of a stream set `query`, `run` and `spark_batch`.
    """

    sink: str | None
    part: Part | None
    query: str | None = None
    digest: int = 0
    run: str | None = None
    spark_batch: str | None = None


class Sink:
    """Staging and publishing, shared by the batch and streaming writers."""

    def __init__(self, options: WriteOptions) -> None:
        self._options = options

    def _connect(self, role: str) -> AbstractContextManager[Admin]:
        return connect(self._options.endpoint, self._options.keys, role)

    def write(self, iterator: Iterator[pa.RecordBatch]) -> WriterCommitMessage:
        """Stage the rows of one task attempt, or put them immediately if mode=direct."""
        options = self._options
        context = TaskContext.get()
        query = None if context is None else context.getLocalProperty(QUERY_ID_PROPERTY)
        run = None if context is None else run_of_task(context)
        spark_batch = None if context is None else context.getLocalProperty(BATCH_ID_PROPERTY)
        sink = options.sink or _query_sink_id(query)
        token = uuid4().hex
        chunks = encode_chunks(iterator, options.body, options.columns)
        first = next(chunks, None)
        if first is None:
            return TaskResult(sink, None, query, run=run, spark_batch=spark_batch)
        count = number = digest = 0
        with self._connect("task") as admin:
            for number, chunk in enumerate(chain([first], chunks)):
                if options.direct:
                    self._put(admin, token, number, chunk.data)
                else:
                    admin.stage_put(options.queue, sink, token, number, chunk.data)
                    digest += 0 if sink.startswith(SINGLE_USE_PREFIX) else chunk.digest()
                count += len(chunk.rows)
        part = None if options.direct else Part(token, number + 1, count)
        return TaskResult(sink, part, query, digest, run, spark_batch)

    def _put(self, admin: Admin, token: str, number: int, data: bytes) -> Published:
        queue = self._options.queue
        return self._retry_while_full(admin, lambda: admin.put_through(queue, token, number, data))

    def _retry_while_full(self, admin: Admin, call: Callable[[], Published]) -> Published:
        """Retry `call` until `putTimeout` while a queue with when_full="block" is full."""
        clock = SystemClock()
        deadline = clock.monotonic() + self._options.timeout_s
        while True:
            try:
                published: Published = call()
            except QueueFull:
                blocks = admin.info(self._options.queue).policy.when_full == "block"
                if not blocks or clock.monotonic() > deadline:
                    raise
                time.sleep(_RETRY_INTERVAL_S)
            else:
                return published

    def _publish(
        self, batch: int, messages: Sequence[WriterCommitMessage | None]
    ) -> Published | None:
        """Publish a batch, unless it repeats a published one. Return None if there is none."""
        options = self._options
        written = [message for message in messages if isinstance(message, TaskResult)]
        sink = options.sink or next((result.sink for result in written if result.sink), None)
        if options.direct or sink is None:
            return None
        parts = [result.part for result in written if result.part is not None]
        query = next((result.query for result in written if result.query), None)
        session = next((result.run for result in written if result.run), None)
        runs = {"run": options.run, "session": session}
        origin = msgspec.structs.replace(
            Origin.planned(options.checkpoint, batch)
            if options.checkpoint
            else msgspec.json.decode(options.origin, type=Origin),
            digest=sum(result.digest for result in written) % SEQ_MAX,
            attempt={kind: f"{run}/{batch}" for kind, run in runs.items() if run},
            spark_batch=next((each.spark_batch for each in written if each.spark_batch), None),
        )

        def publish(older: str) -> Published:
            return admin.stage_publish(
                options.queue, sink, batch, parts, older, query, origin.encode()
            )

        with self._connect("commit") as admin:
            if options.consecutive and batch:
                if not parts:
                    # A failover that loses commits after the check also loses this chunk.
                    parts.append(Part(token := uuid4().hex, 1, 0))
                    empty = _encode_chunk([], BYTES).data
                    admin.stage_put(options.queue, sink, token, 0, empty)
                self._check_previous(admin, sink, batch)
            newest = admin.newest_batch(options.queue, sink)
            if newest is None or batch > newest:
                published = self._retry_while_full(admin, lambda: publish(options.older))
                if not published.repeated or sink.startswith(SINGLE_USE_PREFIX):
                    return published
                newest = batch  # a concurrent write came first, or the call was resent
            earlier = Origin.published(admin, options.queue, sink, newest)
            if batch == newest and options.batch is not None:
                check_first_write(admin, options.queue, sink, origin, earlier)
            return self._skip(sink, batch, newest, origin, earlier, publish)

    def _skip(
        self,
        sink: str,
        batch: int,
        newest: int,
        origin: Origin,
        earlier: Origin,
        publish: Callable[[str], Published],
    ) -> Published:
        """Discard a batch whose number is not above the newest one. Raises InvalidOption.

        A retry can have other rows, because a column can be nondeterministic. That causes a
        warning unless the offsets show that the checkpoint was neither replaced nor restored.
        """
        queue, older, hint = self._options.queue, self._options.older, RESTART_HINT
        problem = f"queue {queue!r}: sink {sink!r} has already published batch {newest}"
        may_differ = origin.digest and (batch, origin.digest) != (newest, earlier.digest)
        is_stream = self._options.batch is None  # its sink writes once in each attempt
        if origin.offsets and origin.offsets == earlier.offsets:
            older, hint = "skip", "use a distinct sinkId for each write"
            if is_stream or origin.is_retry_of(earlier):
                may_differ = False
        elif origin.query and origin.query == earlier.query:
            if earlier.end:
                hint = _restart_hint(newest, repr(json.dumps(earlier.end)))
            has_new_rows = earlier.end and origin.end and origin.end["seq"] > earlier.end["seq"]
            if may_differ and (older == "error" or has_new_rows):
                problem += f", got batch {batch} with other offsets from an older checkpoint"
                raise InvalidOption(problem, hint=hint, argument="sinkId")
        if batch == newest and not is_stream and self._options.older == "error":
            check_retry(queue, sink, batch, origin, earlier)
        try:
            skipped = publish(older)
        except InvalidOption as error:  # the host cannot name the offset to restart from
            raise InvalidOption(error.message, hint=hint, argument="sinkId") from None
        if may_differ:
            message = "%s; skipping batch %d, whose rows may differ. If it is not a retry, %s"
            _log.warning(message, problem, batch, hint)
        return skipped

    def _check_previous(self, admin: Admin, sink: str, batch: int) -> None:
        """Raise MessagesGone if the database lacks a batch that Spark will not repeat."""
        queue = self._options.queue
        newest = admin.newest_batch(queue, sink)
        if newest is not None and newest + 1 >= batch:
            return
        # The query may have written to other queues since. A restore affects all of them.
        first = max((n + 1 for n in _newest_batches(admin, sink) if n <= batch), default=0)
        if first >= batch:
            return
        remedy = "use a new checkpoint with the read option startingOffsets=earliest"
        if first:
            end = Origin.published(admin, queue, sink, first - 1).end
            end = end or Origin.planned(self._options.checkpoint, first - 1).end
            logged = f"<the last line of the old checkpoint's file offsets/{first - 1}>"
            remedy = _restart_hint(first - 1, repr(json.dumps(end)) if end else logged)
        problem = (
            f"queue {queue!r}: sink {sink!r} expected batch {first}, got batch {batch}: the "
            "database was restored, or the earlier batches went to another sink"
        )
        if newest is None and not self._options.strict:  # Spark lets a query change its sink
            _log.warning("%s; continuing. To write the earlier batches, %s", problem, remedy)
            return
        raise MessagesGone(
            problem,
            hint=f"to write the missing batches, {remedy}; to continue without them, set the "
            "write option failOnDataLoss=false for one run",
        )

    def _abort(self, messages: Sequence[WriterCommitMessage | None]) -> None:
        """Discard everything staged for the sink, including the rows of failed tasks."""
        written = [message for message in messages if isinstance(message, TaskResult)]
        sink = self._options.sink or next((result.sink for result in written if result.sink), None)
        if self._options.direct or sink is None:
            return
        with self._connect("abort") as admin:
            admin.stage_abort(sink)


class BatchWriter(Sink, DataSourceArrowWriter):
    """The writer for `df.write`."""

    def commit(self, messages: list[WriterCommitMessage | None]) -> None:
        """Publish what the tasks have staged."""
        self._publish(self._options.batch or 0, messages)

    def abort(self, messages: list[WriterCommitMessage | None]) -> None:
        """Discard the staged rows."""
        self._abort(messages)


class StreamWriter(Sink, DataSourceStreamWriter, DataSourceArrowWriter):
    """The writer for `df.writeStream`.

    Spark 4.0 lacks DataSourceStreamArrowWriter, but every version passes Arrow batches to an
    instance of DataSourceArrowWriter.
    """

    def commit(  # type: ignore[override]
        self,
        messages: list[WriterCommitMessage | None],
        batchId: int,  # noqa: N803 - Spark's name
    ) -> None:
        """Publish the staged rows, unless this batch is already published."""
        self._publish(batchId, messages)

    def abort(  # type: ignore[override]
        self,
        messages: list[WriterCommitMessage | None],
        batchId: int,  # noqa: N803 - Spark's name
    ) -> None:
        """Discard the staged rows."""
        del batchId
        self._abort(messages)


def _restart_hint(batch: int, start: str) -> str:
    return (
        f"restore a checkpoint that ends with batch {batch} or, if the query has no state and no "
        "other output, use a new sinkId (if it is set) and an empty checkpoint directory, with "
        f"the read option startingOffsets={start}"
    )


def _newest_batches(admin: Admin, sink: str) -> Iterator[int]:
    """Yield the number of a sink's latest batch in each queue that has one."""
    for queue in admin.queues():
        with suppress(QueueNotFound):  # it was deleted after the listing
            if (newest := admin.newest_batch(queue, sink)) is not None:
                yield newest


def _query_sink_id(query: str | None) -> str:
    """Return the default sink id of a stream, which is derived from its query id."""
    if not query:
        raise InvalidOption(
            "Spark did not provide the streaming query id, which is needed to deduplicate batches",
            hint="set the option `sinkId` to a unique name",
            argument="sinkId",
        )
    return f"query:{query}"
