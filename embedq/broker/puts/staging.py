"""Two-phase writes for Spark: tasks stage chunks, then the driver publishes them atomically.

A sink is a named writer that publishes numbered batches to a queue in order. The batch number is
stored in the publishing commit, so publishing the same batch again adds nothing. That commit also
deletes the sink's other staged chunks, which belong to failed task attempts.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import itemgetter
from typing import Final, NamedTuple
from zlib import crc32

import msgspec

from embedq.broker import batching
from embedq.broker.batching import Batches, run_batches
from embedq.broker.core import Core, ExclusiveOpsTask, StoreOnlyTask
from embedq.broker.maintenance.purge import DropOldestTask
from embedq.broker.puts.encoding import Named, check_batch, checksum
from embedq.broker.puts.put import check_fits, excess_length, needs_recount, queue_full
from embedq.broker.recovery.call_records import commit_once, current_call
from embedq.broker.state import QueueState
from embedq.errors import (
    EmbedqError,
    InvalidOption,
    InvalidPayload,
    LimitExceeded,
    QueueFull,
    StageLost,
    invalid_value,
    short_repr,
)
from embedq.limits import LIMITS, Limits
from embedq.message import draft
from embedq.names import check_key
from embedq.storage.ops import Op, Publish, Published as PublishedRow, Stage, Unstage
from embedq.storage.ops.bulk import SINK_CHUNKS, DeleteRows
from embedq.storage.staged import (
    Chunk,
    Part,
    PlainChunk,
    RowChunk,
    SinkRow,
    StagedRow,
    StageRow,
    encode_chunk,
)
from embedq.storage.writer import Task

#: Name prefix of sinks that are used for a single write.
SINGLE_USE_PREFIX: Final = "once:"
#: Name suffix of a sink's second record, whose `query` is the origin of the batch. No sink
#: name can contain the character.
_ORIGIN_SUFFIX: Final = "\n"
#: How long a sink's latest batch number is kept: one year, or one day for a single-use sink.
SINK_RETENTION_MS: Final = 365 * 24 * 3600 * 1000
SINGLE_USE_RETENTION_MS: Final = 24 * 3600 * 1000
RESTART_HINT: Final = (
    "use a new sinkId with a new checkpoint, and the read option startingOffsets=earliest to "
    "skip no rows"
)


class PlainBodies(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """A chunk of plain messages that share one payload kind."""

    kind: int
    bodies: list[bytes]


class MessageSpec(NamedTuple):
    """A message written by a Spark task. Times are in ms; `delay` starts at publication."""

    body: bytes
    kind: int = 0
    headers: dict[str, str] | None = None
    priority: int = 0
    delay: int | None = None
    due: int | None = None
    expires: int | None = None
    dedup_key: str | None = None
    ordering_key: str | None = None
    max_attempts: int | None = None


class MessageSpecs(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """A chunk of messages that may have headers or options."""

    rows: list[MessageSpec]


encode_messages = msgspec.msgpack.Encoder().encode
_decode_messages = msgspec.msgpack.Decoder(PlainBodies | MessageSpecs).decode


def decode_messages(
    queue: Named, data: bytes, now: int, limits: Limits = LIMITS
) -> tuple[PlainBodies | MessageSpecs, int]:
    """Decode and validate a chunk; return it with its message count.

    Raises InvalidPayload for a malformed chunk. The error for an invalid message names its row.
    """
    try:
        chunk = _decode_messages(data)
    except (msgspec.ValidationError, msgspec.DecodeError) as error:
        raise InvalidPayload(
            f"queue {queue.name!r}: cannot decode a chunk of messages: {error}",
            hint="use the same embedq version in the Spark tasks and in the host",
        ) from error
    if isinstance(chunk, PlainBodies):
        check_batch(queue, list(map(len, chunk.bodies)), limits)
        if chunk.bodies:
            draft(b"", chunk.kind, limits=limits)
        return chunk, len(chunk.bodies)
    check_batch(queue, [len(spec.body) for spec in chunk.rows], limits)
    for number, spec in enumerate(chunk.rows):
        try:
            _check_spec(spec, now, limits)
        except EmbedqError as error:
            error.args = (f"queue {queue.name!r}, row {number} of a chunk: {error.message}",)
            raise
    return chunk, len(chunk.rows)


def _check_spec(spec: MessageSpec, now: int, limits: Limits) -> None:
    due = spec.due
    if spec.delay is not None:
        if spec.delay < 0:
            raise InvalidOption(
                f"delay must not be negative, got {spec.delay} ms", argument="delay"
            )
        due = now + spec.delay
    draft(
        spec.body,
        spec.kind,
        spec.headers,
        priority=spec.priority,
        available_at_ms=due,
        expires_at_ms=spec.expires,
        dedup_key=spec.dedup_key,
        ordering_key=spec.ordering_key,
        max_attempts=spec.max_attempts,
        now_ms=now,
        limits=limits,
    )


def _to_stored_chunk(chunk: PlainBodies | MessageSpecs, window_ms: int) -> Chunk:
    """Add checksums and encode the headers of a validated chunk."""
    if isinstance(chunk, PlainBodies):
        items: list[int | bytes] = [0] * (2 * len(chunk.bodies))
        items[::2] = map(crc32, chunk.bodies)
        items[1::2] = chunk.bodies
        return PlainChunk(chunk.kind, items)
    return RowChunk([_to_staged_row(spec, window_ms) for spec in chunk.rows])


def _to_staged_row(spec: MessageSpec, window_ms: int) -> StagedRow:
    headers = msgspec.msgpack.encode(spec.headers) if spec.headers else None
    return StagedRow(
        kind=spec.kind,
        crc=checksum(headers, spec.body),
        priority=spec.priority,
        due=spec.due,
        delay=spec.delay,
        expires=spec.expires,
        key=spec.ordering_key,
        max_attempts=spec.max_attempts,
        headers=headers,
        body=spec.body,
        dedup_key=spec.dedup_key,
        window=0 if spec.dedup_key is None else window_ms,
    )


class Published(msgspec.Struct, frozen=True):
    """The result of publishing a batch.

    Attributes:
        repeated: The batch had already been published, so nothing was added.
        rows: The number of messages in the batch.
        stored: The number of messages that were added.
    """

    repeated: bool
    rows: int
    stored: int


class PublishTask(Task):
    """Publish a staged batch unless it has already been published.

    If `stage` is given, it runs first in the same commit.
    """

    exclusive = True  # `prepare` reads the sink's record and the oldest messages from the store

    def __init__(
        self,
        engine: Core,
        queue: QueueState,
        record: SinkRow,
        parts: Sequence[Part],
        stage: Op | None = None,
    ) -> None:
        super().__init__(64)
        self._stage_ops: list[Op] = [] if stage is None else [stage]
        self._engine = engine
        self._queue = queue
        self._record = record
        self._parts = parts
        self._drop: DropOldestTask | None = None
        self.op: Publish | None = None
        self.full: QueueFull | None = None

    def run(self) -> Published:
        """Commit the task and return its result. Raises QueueFull."""
        self._engine.writer.run(self)
        if self.full is not None:
            raise self.full
        stored = 0 if self.op is None else self.op.stored
        return Published(repeated=self.op is None, rows=self._record.messages, stored=stored)

    def prepare(self) -> Sequence[Op]:
        """Check that the batch is new and fits in the queue."""
        self._drop = self.op = self.full = None
        earlier = self._engine.store.sink(self._queue.id, self._record.name)
        if earlier is not None and self._record.batch <= earlier.batch:
            return (Unstage(self._record.name),)
        excess = excess_length(self._queue, self._record.messages)
        if excess > 0 and self._queue.policy.when_full != "drop_oldest":
            self.full = queue_full(self._queue)
            return ()
        self.op = Publish(self._record, self._parts, self._record.at)
        if excess <= 0:
            return (*self._stage_ops, self.op)
        self._drop = DropOldestTask(self._engine, self._queue, excess, self._record.messages)
        return [*self._drop.prepare(), *self._stage_ops, self.op]

    def apply(self) -> None:
        """Update the counts, index the messages and wake waiters."""
        if self._drop is not None:
            self._drop.apply()
            count, name = len(self._drop.removed), self._queue.name
            self._engine.events.emit("dropped", times=count, queue=name, count=count)
        op, queue = self.op, self._queue
        if op is None or not op.stored:
            return  # the batch was repeated, did not fit, or held only duplicates
        now = self._engine.now_ms()
        added: list[PublishedRow | tuple[int, int]] = [*op.runs, *op.others]
        added.sort(key=itemgetter(0))  # the index requires seq order
        queue.count_stored(op.stored, added[0][0], op.last)
        if op.expiries:
            self._engine.maintenance.expiry.rescan(min(op.expiries))
        self._engine.recalls.recall(queue.id, max((row.priority for row in op.others), default=0))
        for group in queue.groups:
            index = group.index
            for item in added:
                if isinstance(item, PublishedRow):
                    index.put_row(*item, now)
                else:
                    index.put_plain(*item)
            if group.waiters:
                group.waiters.wake(op.stored)
                self._engine.maintenance.wake_for(group)


def stage_put(
    engine: Core, queue: QueueState, sink: str, token: str, number: int, data: bytes
) -> None:
    """Validate and stage a chunk. Staging the same token and number again has no effect."""
    check_key(sink, "sink")
    check_key(token, "token")
    if number < 0:
        raise InvalidOption(
            f"chunk number must not be negative, got {short_repr(number)}", argument="number"
        )
    now = engine.now_ms()
    messages, count = decode_messages(queue, data, now, engine.limits)
    chunk = encode_chunk(_to_stored_chunk(messages, queue.policy.dedup_window_ms))
    _check_stage_limits(engine, queue, sink, len(chunk))
    op = Stage(queue.id, sink, token, number, count, now, chunk)
    engine.writer.run(StoreOnlyTask(op, len(chunk)))


def put_through(
    engine: Core, queue: QueueState, token: str, number: int, data: bytes
) -> Published:
    """Stage and publish a chunk in one commit.

    A task's chunk numbers must increase. Repeating a number adds nothing.
    """
    sink = f"{SINGLE_USE_PREFIX}{token}"
    check_key(sink, "token")
    now = engine.now_ms()
    messages, count = decode_messages(queue, data, now, engine.limits)
    record = SinkRow(queue.id, sink, number, count, now, now + SINGLE_USE_RETENTION_MS)
    chunk = encode_chunk(_to_stored_chunk(messages, queue.policy.dedup_window_ms))
    stage = Stage(queue.id, sink, token, 0, count, now, chunk)
    _recount_if_needed(engine, queue)
    check_fits(queue, count)
    return PublishTask(engine, queue, record, [Part(token, 1, count)], stage).run()


def _recount_if_needed(engine: Core, queue: QueueState) -> None:
    if needs_recount(engine, queue):
        engine.maintenance.recount()


def _check_stage_limits(engine: Core, queue: QueueState, sink: str, size: int) -> None:
    limits = engine.limits
    rows = engine.store.staged()
    sink_bytes = sum(row.size for row in rows if row.sink == sink)
    if sink_bytes + size > 2 * limits.publish_bytes:  # allow for chunks from failed attempts
        raise _batch_too_large(queue, sink, sink_bytes + size, 2 * limits.publish_bytes)
    if sum(row.size for row in rows) + size > limits.stage_bytes:
        raise LimitExceeded(
            f"queue {queue.name!r}: the staged data of all sinks would exceed "
            f"stage_bytes={limits.stage_bytes}",
            hint="write smaller or fewer concurrent batches, or use mode=direct; abandoned "
            f"chunks are deleted after {limits.stage_kept_s:.0f} s",
            limit="stage_bytes",
        )


def _batch_too_large(queue: QueueState, sink: str, size: int, limit: int) -> LimitExceeded:
    return LimitExceeded(
        f"queue {queue.name!r}: sink {sink!r} has staged {size} bytes, but a batch is limited to "
        f"{limit} because publishing blocks other writes",
        hint="write smaller batches (for streams, set maxOffsetsPerTrigger), or use mode=direct",
        limit="publish_bytes",
    )


def stage_publish(
    engine: Core,
    queue: QueueState,
    sink: str,
    batch: int,
    parts: Sequence[Part],
    older: str = "error",
    *,
    query: str | None = None,
    origin: str | None = None,
) -> Published:
    """Publish the staged `parts` in order, in one transaction. A repeated batch adds nothing.

    `origin` is stored in the same transaction, unless the sink is single-use.

    Raises:
        InvalidOption: The batch is older than the sink's latest, or repeats it with a different
            message count or from another `query`. With older="skip", it is ignored instead.
        StageLost: A staged chunk is missing.
        QueueFull: The batch does not fit in the queue.
        LimitExceeded: The batch exceeds `publish_bytes`.
    """
    check_key(sink, "sink")
    if query is not None:
        check_key(query, "query")
    if older not in {"error", "skip"}:
        raise invalid_value("older", older, "'error' or 'skip'")
    if batch < 0:
        raise InvalidOption(
            f"batch must not be negative, got {short_repr(batch)}", argument="batch"
        )
    count = sum(part.messages for part in parts)
    _recount_if_needed(engine, queue)
    now = engine.now_ms()
    is_single_use = sink.startswith(SINGLE_USE_PREFIX)
    retention_ms = SINGLE_USE_RETENTION_MS if is_single_use else SINK_RETENTION_MS
    record = SinkRow(queue.id, sink, batch, count, now, now + retention_ms, query)
    earlier = _sink_record(engine, queue, sink)
    if earlier is None or batch > earlier.batch:
        check_fits(queue, count)
        _check_complete(engine, queue, sink, parts)
    else:
        _check_replay(queue, earlier, record, older)
    second = record._replace(name=sink + _ORIGIN_SUFFIX, query=origin)
    store_origin = None if origin is None or is_single_use else Publish(second, (), now)
    return PublishTask(engine, queue, record, parts, store_origin).run()


def batch_origin(engine: Core, queue: QueueState, sink: str, batch: int) -> str | None:
    """Return the origin of a batch, if it is the latest one that the sink stored."""
    record = _sink_record(engine, queue, check_key(sink, "sink") + _ORIGIN_SUFFIX)
    return record.query if record is not None and record.batch == batch else None


def newest_batch(engine: Core, queue: QueueState, sink: str) -> int | None:
    """Return the number of the sink's latest published batch, or None."""
    check_key(sink, "sink")
    newest = _sink_record(engine, queue, sink)
    return None if newest is None else newest.batch


def _sink_record(engine: Core, queue: QueueState, sink: str) -> SinkRow | None:
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        return engine.store.sink(queue.id, sink)


def _check_complete(engine: Core, queue: QueueState, sink: str, parts: Sequence[Part]) -> None:
    """Raise StageLost if a chunk is missing, or LimitExceeded if the batch is too large."""
    found: dict[str, list[StageRow]] = {}
    for row in engine.store.staged(sink):
        if row.queue == queue.id:
            found.setdefault(row.token, []).append(row)
    size = 0
    for part in parts:
        rows = found.get(part.token, [])
        if [row.number for row in rows] != list(range(part.chunks)) or part.messages != sum(
            row.messages for row in rows
        ):
            raise StageLost(
                f"queue {queue.name!r}: sink {sink!r} has {len(rows)} of the {part.chunks} chunks "
                f"staged by task {part.token}; nothing was published"
            )
        size += sum(row.size for row in rows)
    if size > engine.limits.publish_bytes:
        raise _batch_too_large(queue, sink, size, engine.limits.publish_bytes)


def _check_replay(queue: QueueState, earlier: SinkRow, record: SinkRow, older: str) -> None:
    if older == "skip":
        return
    name = f"queue {queue.name!r}: sink {record.name!r}"
    if record.batch < earlier.batch:
        raise _batch_conflict(
            f"{name} has already published batch {earlier.batch}, got older batch {record.batch}"
        )
    if record.messages != earlier.messages:
        raise _batch_conflict(
            f"{name} has already published batch {record.batch} with {earlier.messages} messages, "
            f"got the same batch with {record.messages}"
        )
    if record.messages and record.query and earlier.query not in {None, record.query}:
        raise _batch_conflict(
            f"{name} has already published batch {record.batch} for query {earlier.query}, got "
            f"the same sinkId and batch from query {record.query}, which has another checkpoint"
        )


def _batch_conflict(message: str) -> InvalidOption:
    return InvalidOption(message, hint=RESTART_HINT, argument="sinkId")


def stage_abort(engine: Core, sink: str, tokens: Sequence[str] | None = None) -> int:
    """Delete a sink's staged chunks, optionally only those of `tokens`; return their number."""
    rows = [] if current_call.get().record else engine.store.staged(sink)
    rows = [row for row in rows if tokens is None or row.token in tokens]
    rows = rows[_chunks_per_commit(rows) :]  # the last commit deletes the others
    run_batches(engine, _delete_chunks(rows))
    op = Unstage(sink, tokens)
    return commit_once(engine, ExclusiveOpsTask([op]), lambda: len(rows) + op.removed) or 0


def _chunks_per_commit(rows: Sequence[StageRow]) -> int:
    pages = 1 + max((row.size for row in rows), default=0) // 4096
    return max(1, batching.BATCH_ROWS // pages)


def _delete_chunks(rows: Sequence[StageRow]) -> Batches:
    for start in range(0, len(rows), size := _chunks_per_commit(rows)):
        keys = [row[:3] for row in rows[start : start + size]]
        yield ExclusiveOpsTask([DeleteRows(SINK_CHUNKS, keys)])


def sweep_staged(engine: Core) -> Batches:
    """Delete the chunks of tasks that have staged nothing for `stage_kept_s` seconds."""
    cutoff = engine.now_ms() - round(engine.limits.stage_kept_s * 1000)
    newest: dict[tuple[str, str], list[StageRow]] = {}
    for row in engine.store.staged():
        newest.setdefault((row.sink, row.token), []).append(row)
    old: dict[str, list[StageRow]] = {}
    for (sink, _), rows in newest.items():
        if max(row.at for row in rows) < cutoff:
            old.setdefault(sink, []).extend(rows)
    names = {queue.id: queue.name for queue in list(engine.queues.values())}
    for sink, rows in old.items():
        yield from _delete_chunks(rows)
        engine.events.emit(
            "stage_swept",
            queue=names.get(rows[0].queue, str(rows[0].queue)),
            sink=sink,
            count=sum(row.messages for row in rows),
        )
