"""Operations that stage messages from many tasks and publish them in one transaction.

Chunks are validated when they are staged, because publishing blocks all other writes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple
from zlib import crc32

import msgspec

from embedq.errors import StageLost
from embedq.storage.ops import Op, PutPlain, PutRows
from embedq.storage.rows import Row


class StagedRow(NamedTuple):
    """A staged message with options. `delay` and the dedup `window` are ms after publishing."""

    kind: int
    crc: int
    priority: int
    due: int | None
    delay: int | None
    expires: int | None
    key: str | None
    max_attempts: int | None
    headers: bytes | None
    body: bytes
    dedup_key: str | None = None
    window: int = 0

    def at(self, now: int) -> Row:
        """Return the row to store if the message is published at `now`."""
        due = self.due if self.delay is None else now + self.delay
        return Row(
            kind=self.kind,
            crc=self.crc,
            priority=self.priority,
            due=due if due is not None and due > now else None,
            expires=self.expires,
            key=self.key,
            max_attempts=self.max_attempts,
            headers=self.headers,
            body=self.body,
            dedup_key=self.dedup_key,
            dedup_until=0 if self.dedup_key is None else now + self.window,
        )


class PlainChunk(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """A chunk of plain messages. `items` alternates crc and body."""

    kind: int
    items: list[int | bytes]


class RowChunk(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """A chunk of messages with options."""

    rows: list[StagedRow]


Chunk = PlainChunk | RowChunk

encode_chunk = msgspec.msgpack.Encoder().encode
_decode_chunk = msgspec.msgpack.Decoder(Chunk).decode


def decode_chunk(data: bytes, crc: int, token: str) -> Chunk:
    """Decode a stored chunk. Raises StageLost if it is damaged."""
    if crc32(data) == crc:
        try:
            chunk: Chunk = _decode_chunk(data)
        except msgspec.MsgspecError as error:
            cause: Exception | None = error
        else:
            return chunk
    else:
        cause = None
    message = f"a chunk staged by task {token} is damaged; nothing was published"
    raise StageLost(message) from cause


class StageRow(NamedTuple):
    """The metadata of a staged chunk. `at` is the staging time in milliseconds."""

    sink: str
    token: str
    number: int
    queue: int
    messages: int
    size: int
    at: int


class SinkRow(NamedTuple):
    """The latest batch that a sink published to a queue. Times are in milliseconds."""

    queue: int
    name: str
    batch: int
    messages: int
    at: int
    expires: int


class Part(NamedTuple):
    """The output of one task: its token, and the numbers of chunks and messages it staged."""

    token: str
    chunks: int
    messages: int


class Stage(Op, msgspec.Struct):
    """Store a chunk for a later `Publish`. An existing chunk is not replaced."""

    queue: int
    sink: str
    token: str
    number: int
    messages: int
    at: int
    chunk: bytes

    @property
    def pages(self) -> int:
        """The estimated number of WAL pages written."""
        return 3 + (len(self.chunk) >> 12)


class Published(NamedTuple):
    """Scheduling data of a published message with options, for the ready index."""

    seq: int
    priority: int
    due: int | None
    key: str | None
    max_attempts: int | None


class Publish(Op, msgspec.Struct):
    """Put the messages staged by `parts` in order, and record the batch.

    All chunks of the sink are deleted, including those of failed task attempts that are not in
    `parts`. A missing or damaged chunk raises StageLost and aborts the commit.

    Result: the `stored` count, the `last` seq, the total chunk `size`, and the new messages in seq
    order as `runs` of plain messages (first seq, count) and `others`.
    """

    record: SinkRow
    parts: Sequence[Part]
    now: int
    stored: int = 0
    last: int = 0
    runs: list[tuple[int, int]] = msgspec.field(default_factory=list)
    others: list[Published] = msgspec.field(default_factory=list)
    size: int = 0

    def reset(self) -> None:
        """Reset the result fields before the store applies this operation."""
        self.stored = self.last = self.size = 0
        self.runs, self.others = [], []

    def to_put(self, data: bytes, crc: int, token: str) -> PutPlain | PutRows:
        """Decode a chunk into a put operation."""
        self.size += len(data)
        chunk = decode_chunk(data, crc, token)
        queue = self.record.queue
        if isinstance(chunk, PlainChunk):
            return PutPlain(queue, self.now, chunk.kind, chunk.items, len(chunk.items) // 2)
        now = self.now
        return PutRows(queue, now, [row.at(now) for row in chunk.rows])

    def add_result(self, put: PutPlain | PutRows) -> None:
        """Add an applied put to the result fields."""
        if isinstance(put, PutPlain):
            self.stored += put.count
            self.last = put.first + put.count - 1
            self.runs.append((put.first, put.count))
            return
        for position in put.stored:
            row = put.rows[position]
            seq = put.seqs[position]
            self.others.append(Published(seq, row.priority, row.due, row.key, row.max_attempts))
            self.last = seq
        self.stored += len(put.stored)

    @property
    def pages(self) -> int:
        """The estimated number of WAL pages written."""
        return 3 + (self.size >> 11)


class Unstage(Op, msgspec.Struct):
    """Delete a sink's staged chunks, optionally only for `tokens`. Result: `removed`."""

    sink: str
    tokens: Sequence[str] | None = None
    removed: int = 0


class PruneSinks(Op, msgspec.Struct):
    """Delete the sink records that expired by `now`. Result: `removed`."""

    now: int
    removed: int = 0


#: Operations that add data, and are refused when disk space is low.
PUT_OPS = (PutPlain, PutRows, Stage, Publish)
