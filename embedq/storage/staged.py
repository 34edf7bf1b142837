"""The stored form of staged messages; see `embedq.storage.ops.staging`.

Chunks are validated when they are staged, because publishing blocks all other writes.
"""

from __future__ import annotations

from typing import NamedTuple
from zlib import crc32

import msgspec

from embedq.errors import StageLost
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


class _BindableChunk(PlainChunk, frozen=True, tag=0):
    """Decodes bodies as bytearray, which sqlite3 binds without looking for an adapter."""

    items: list[int | bytearray]  # type: ignore[assignment]


encode_chunk = msgspec.msgpack.Encoder().encode
_decode_chunk = msgspec.msgpack.Decoder(_BindableChunk | RowChunk).decode


def decode_chunk(data: bytes, crc: int, token: str) -> Chunk:
    """Decode a stored chunk. Raises StageLost if it is damaged."""
    cause = None
    if crc32(data) == crc:
        try:
            chunk: Chunk = _decode_chunk(data)
            return chunk
        except msgspec.MsgspecError as error:
            cause = error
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
    query: str | None = None


class Part(NamedTuple):
    """The output of one task: its token, and the numbers of chunks and messages it staged."""

    token: str
    chunks: int
    messages: int
