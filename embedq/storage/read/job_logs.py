"""The stored log records of jobs: their format, their size limit, and the query for them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from embedq.storage.database import Connection

#: The most encoded bytes of one attempt.
ATTEMPT_BYTES: Final = 64 << 10
#: The bytes of its beginning and of its end. The rest is for the line that counts the others.
_HALF_BYTES: Final = ATTEMPT_BYTES // 2 - 32


class LogLine(msgspec.Struct, array_like=True, gc=False):
    """One record, or the number of records that were `omitted` from `time` (ms) on."""

    time: int
    level: str = ""
    logger: str = ""
    text: str = ""
    omitted: int = 0


class LogChunk(msgspec.Struct, array_like=True, gc=False):
    """The encoded records of one run, from position `first` to before `end`.

    `run` is the fencing token with which the run started. Chunks can overlap or be repeated.
    """

    attempt: int
    run: int
    first: int
    end: int
    lines: bytes


class AttemptLines(msgspec.Struct):
    """The records of one attempt."""

    attempt: int
    lines: list[LogLine]


encode_lines = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[LogLine]).decode


def decode_lines(data: bytes) -> list[LogLine]:
    """Decode records. Damaged ones are replaced by a line that says so."""
    try:
        return _decode(data)
    except (ValueError, TypeError):
        return [LogLine(0, "ERROR", "embedq", "the stored log records are damaged")]


def count_records(lines: Iterable[LogLine]) -> int:
    """Return the number of records, including the omitted ones."""
    return sum([line.omitted or 1 for line in lines])


def skip_records(lines: Sequence[LogLine], count: int) -> list[LogLine]:
    """Return the lines without their first `count` records."""
    for index, line in enumerate(lines):
        if count <= 0:
            return list(lines[index:])
        if count < line.omitted:
            return [LogLine(line.time, omitted=line.omitted - count), *lines[index + 1 :]]
        count -= line.omitted or 1
    return []


def trimmed(lines: list[LogLine]) -> list[LogLine]:
    """Return the first and the last records that fit in `ATTEMPT_BYTES`, and count the others."""
    if len(encode_lines(lines)) <= ATTEMPT_BYTES and not any(line.omitted for line in lines):
        return lines
    head = _fitting(lines)
    end = len(lines) - _fitting(reversed(lines[head:]))
    gap = [LogLine(lines[head].time, omitted=count_records(lines[head:end]))] if head < end else []
    return [*lines[:head], *gap, *lines[end:]]


def _fitting(lines: Iterable[LogLine]) -> int:
    count = size = 0
    for line in lines:
        size += len(encode_lines(line))
        if line.omitted or size > _HALF_BYTES:
            break
        count += 1
    return count


def load(db: Connection, seq: int) -> list[AttemptLines]:
    """Return the records of a job by attempt. The numbers start again after a redrive."""
    query = "SELECT attempt,lines FROM job_log WHERE seq=? ORDER BY origin,attempt"
    return [
        AttemptLines(attempt, decode_lines(data)) for attempt, data in db.execute(query, (seq,))
    ]
