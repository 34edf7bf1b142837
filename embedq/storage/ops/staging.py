"""Operations that stage messages from many tasks and publish them in one transaction."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple
from zlib import crc32

import msgspec

from embedq.errors import StageLost
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.dead_letters import AddDeadLetters
from embedq.storage.ops.messages import PutPlain, PutRows
from embedq.storage.staged import Part, PlainChunk, SinkRow, decode_chunk

STAGE_ADD = (
    "INSERT INTO stage(queue,sink,token,number,messages,size,at,crc,chunk) "
    "VALUES (?,?,?,?,?,?,?,?,?)"
)
#: These use stage_sink.
STAGED_ONE = "SELECT 1 FROM stage WHERE sink=? AND token=? AND number=?"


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

    def execute(self, tx: Transaction) -> None:
        key = (self.sink, self.token, self.number)
        if tx.execute(STAGED_ONE, key).fetchone() is None:
            values = (
                self.queue,
                *key,
                self.messages,
                len(self.chunk),
                self.at,
                crc32(self.chunk),
                self.chunk,
            )
            tx.execute(STAGE_ADD, values)


class Published(NamedTuple):
    """Scheduling data of a published message with options, for the ready index."""

    seq: int
    priority: int
    due: int | None
    key: str | None
    max_attempts: int | None


STAGED_CHUNK = "SELECT id,crc,chunk FROM stage WHERE sink=? AND token=? AND number=?"
UNSTAGE = "DELETE FROM stage WHERE sink=?"
UNSTAGE_ONE = "DELETE FROM stage WHERE id=?"
SINK_SET = (
    "INSERT INTO sink(queue,name,batch,messages,at,expires,query) VALUES (?,?,?,?,?,?,?) "
    "ON CONFLICT(queue,name) DO UPDATE SET batch=excluded.batch, messages=excluded.messages, "
    "at=excluded.at, expires=excluded.expires, query=excluded.query"
)


class Publish(Op, msgspec.Struct):
    """Put the messages staged by `parts` in order, and record the batch.

    All chunks of the sink are deleted, including those of failed task attempts that are not in
    `parts`. A missing or damaged chunk raises StageLost and aborts the commit.

    Result: the `stored` count, the `last` seq, the total chunk `size`, and the new messages in seq
    order as `runs` of plain messages (first seq, count) and `others`. `expiries` has their
    distinct expiry times.
    """

    record: SinkRow
    parts: Sequence[Part]
    now: int
    stored: int = 0
    last: int = 0
    runs: list[tuple[int, int]] = msgspec.field(default_factory=list)
    others: list[Published] = msgspec.field(default_factory=list)
    expiries: set[int] = msgspec.field(default_factory=set)
    size: int = 0

    def reset(self) -> None:
        """Reset the result fields before the store applies this operation."""
        self.stored = self.last = self.size = 0
        self.runs, self.others, self.expiries = [], [], set()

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
            if row.expires is not None:
                self.expiries.add(row.expires)
            self.others.append(Published(seq, row.priority, row.due, row.key, row.max_attempts))
            self.last = seq
        self.stored += len(put.stored)

    @property
    def pages(self) -> int:
        """The estimated number of WAL pages written."""
        return 3 + (self.size >> 11)

    def execute(self, tx: Transaction) -> None:
        self.reset()
        for part in self.parts:
            for number in range(part.chunks):
                self._publish_chunk(tx, part, number)
        tx.execute(UNSTAGE, (self.record.name,))
        tx.execute(SINK_SET, self.record)

    def _publish_chunk(self, tx: Transaction, part: Part, number: int) -> None:
        # Deleting each chunk at once bounds memory use and frees its pages for the next one.
        key = (self.record.name, part.token, number)
        found = tx.execute(STAGED_CHUNK, key).fetchone()
        if found is None:
            raise StageLost(f"chunk {number} staged by task {part.token} is missing")
        id_, crc, data = found
        put = self.to_put(data, crc, part.token)
        put.execute(tx)
        self.add_result(put)
        tx.execute(UNSTAGE_ONE, (id_,))


UNSTAGE_TOKEN = "DELETE FROM stage WHERE sink=? AND token=?"  # noqa: S105


class Unstage(Op, msgspec.Struct):
    """Delete a sink's staged chunks, optionally only for `tokens`. Result: `removed`."""

    sink: str
    tokens: Sequence[str] | None = None
    removed: int = 0

    def execute(self, tx: Transaction) -> None:
        if self.tokens is None:
            self.removed = tx.execute(UNSTAGE, (self.sink,)).rowcount
            return
        self.removed = 0
        for token in self.tokens:
            self.removed += tx.execute(UNSTAGE_TOKEN, (self.sink, token)).rowcount


#: Operations that add data, and are refused when disk space is low.
PUT_OPS = (PutPlain, PutRows, Stage, Publish, AddDeadLetters)
