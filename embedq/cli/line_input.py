"""Streaming input for `embedq put`: decoding, line splitting and batching."""

from __future__ import annotations

import os
import select
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import BinaryIO, Final, NamedTuple

from embedq.errors import InvalidOption, LimitExceeded
from embedq.limits import LIMITS
from embedq.support.textfile import iter_utf8

#: The maximum number of lines and bytes per batch.
BATCH_LINES: Final = 1000
BATCH_BYTES: Final = 1 << 20

_READ_BYTES: Final = 1 << 16
#: Input counts as idle if nothing arrives for this long.
_IDLE_MS: Final = 50

#: A 1-based line number and the content.
Line = tuple[int, bytes]


class Batch(NamedTuple):
    """Consecutive input lines. `idle` means that no more input is available at the moment."""

    lines: list[Line]
    idle: bool


class Input:
    """A file or pipe that is read line by line. `name` identifies it in error messages.

    Text is converted to UTF-8. Binary input is split at LF and is otherwise unchanged.
    """

    def __init__(
        self, stream: BinaryIO, name: str, encoding: str | None = None, *, binary: bool = False
    ) -> None:
        try:
            "a".encode(encoding or "utf-8")
        except (LookupError, UnicodeError):
            raise InvalidOption(
                f"unknown --encoding {encoding!r}",
                hint="use a name such as utf-8, utf-16-le or cp1252",
                argument="encoding",
            ) from None
        self.name = name
        self._stream = stream
        self._encoding = encoding
        self._binary = binary
        self._descriptor: int | None = None
        with suppress(OSError):  # an in-memory stream has no descriptor
            self._descriptor = stream.fileno()

    def lines(self) -> Iterator[Line | None]:
        """Yield each line without its ending, and None before waiting for more input."""
        chunks: Iterator[bytes] = iter(self._read, b"")
        if not self._binary:
            chunks = iter_utf8(chunks, self.name, self._encoding)
        number = 1
        rest = newline = b""
        for chunk in chunks:
            newline = newline or self._detect_newline(chunk)
            *complete, rest = (rest + chunk).split(newline) if newline in chunk else [rest + chunk]
            for line in complete:
                yield self._line(number, line)
                number += 1
            self._line(number, rest)  # refuse an oversized line before reading all of it
            if complete and not self._is_ready():
                yield None
        if rest:
            yield self._line(number, rest)

    def _detect_newline(self, start: bytes) -> bytes:
        # Excel's "CSV (Macintosh)" format ends lines with CR. In a pipe, an LF may still follow.
        only_cr = b"\r" in start[:-1] and b"\n" not in start
        return b"\r" if only_cr and not self._binary and self._stream.seekable() else b"\n"

    def _line(self, number: int, line: bytes) -> Line:
        if not self._binary:
            line = line.rstrip(b"\r")
        if len(line) > LIMITS.body_bytes:
            raise too_long(self.name, number)
        return number, line

    def _read(self) -> bytes:
        if self._descriptor is None:
            return self._stream.read(_READ_BYTES)
        # Bypass the stream's buffer, because a buffered read waits until the buffer is full.
        return os.read(self._descriptor, _READ_BYTES)

    def _is_ready(self) -> bool:
        if self._descriptor is None:
            return True
        poller = select.poll()  # select() fails for descriptors above 1023
        poller.register(self._descriptor, select.POLLIN)
        # macOS reports POLLNVAL for terminals, which must count as "no input yet".
        return any(not flags & select.POLLNVAL for _, flags in poller.poll(_IDLE_MS))


def too_long(name: str, number: int) -> LimitExceeded:
    """Return the error for a line that exceeds the maximum body size."""
    return LimitExceeded(
        f"{name}, line {number} is longer than body_bytes={LIMITS.body_bytes}",
        hint="store the data in a file and put its path",
        limit="body_bytes",
        line=number,
    )


def batched(lines: Iterable[Line | None]) -> Iterator[Batch]:
    """Group lines into batches. None ends the current batch, even if it is empty."""
    batch: list[Line] = []
    size = 0
    for line in lines:
        if line is not None:
            batch.append(line)
            size += len(line[1])
        if line is None or len(batch) >= BATCH_LINES or size >= BATCH_BYTES:
            yield Batch(batch, idle=line is None)
            batch, size = [], 0
    if batch:
        yield Batch(batch, idle=True)
