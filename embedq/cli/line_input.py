"""Streaming input for `embedq put` and `import`: decoding, line splitting and batching."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import BinaryIO, Final, NamedTuple

from embedq.cli.archives import refuse_archive
from embedq.errors import InvalidOption, LimitExceeded
from embedq.limits import LIMITS
from embedq.platform.pipes import has_input
from embedq.support.textfile import iter_utf8

#: The maximum number of lines and bytes per batch.
BATCH_LINES: Final = 1000
BATCH_BYTES: Final = 1 << 20

_READ_BYTES: Final = 1 << 16
_QUOTED: Final = re.compile(rb'"[^"]*(?:"|$)')
#: Input counts as idle if nothing arrives for this long.
_IDLE_S: Final = 0.05

#: A 1-based line number and the content.
Line = tuple[int, bytes]


class Batch(NamedTuple):
    """Consecutive input lines. `idle` means that no more input is available at the moment."""

    lines: list[Line]
    idle: bool


class Input:
    """A file or pipe that is read line by line. `name` identifies it in error messages.

    Text is converted to UTF-8, and an archive is refused. Binary input is split at LF and is
    otherwise unchanged. `line_bytes` limits the length of a line, by default to that of a body.
    """

    def __init__(
        self,
        stream: BinaryIO,
        name: str,
        encoding: str | None = None,
        *,
        binary: bool = False,
        line_bytes: int | None = None,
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
        self.line_bytes = line_bytes or LIMITS.body_bytes
        #: The number of bytes that have been read.
        self.position = 0
        self._head = b""
        self._stream = stream
        self._encoding = encoding
        self._binary = binary
        self._descriptor: int | None = None
        with suppress(OSError):  # an in-memory stream has no descriptor
            self._descriptor = stream.fileno()

    def peek(self, size: int) -> bytes:
        """Return the first `size` bytes, undecoded. Call it before `lines`."""
        while len(self._head) < size and (chunk := self._read()):
            self._head += chunk
        return self._head[:size]

    def lines(self, *, endings: bool = False) -> Iterator[Line | None]:
        """Yield each line, with its ending if `endings` is true, and None before waiting."""
        chunks: Iterator[bytes] = chain(filter(None, [self._head]), iter(self._read, b""))
        if not self._binary:
            chunks = iter_utf8(refuse_archive(chunks, self.name), self.name, self._encoding)
        number = 1
        newline = b""
        rest = bytearray()
        for chunk in chunks:
            # Only CSV keeps its endings, and those inside its quoted values can differ.
            newline = newline or self._detect_newline(
                _QUOTED.sub(b"_", chunk) if endings else chunk
            )
            *complete, partial = chunk.split(newline)
            if complete:
                complete[0] = bytes(rest) + complete[0]
                rest = bytearray()
            rest += partial
            for line in complete:
                checked = self._line(number, line)
                yield (number, line + newline) if endings else checked
                number += 1
            if len(rest) > self.line_bytes:
                self._line(number, bytes(rest))  # refuse the line before reading all of it
            if complete and not self._is_ready():
                yield None
        if rest:
            yield self._line(number, bytes(rest))

    def _detect_newline(self, start: bytes) -> bytes:
        # Excel's "CSV (Macintosh)" format ends lines with CR. In a pipe, an LF may still follow.
        only_cr = b"\r" in start[:-1] and b"\n" not in start
        return b"\r" if only_cr and not self._binary and self._is_file() else b"\n"

    def _is_file(self) -> bool:
        if self._descriptor is None:
            return self._stream.seekable()  # on Windows, this would be true for a pipe too
        return stat.S_ISREG(os.fstat(self._descriptor).st_mode)

    def _line(self, number: int, line: bytes) -> Line:
        if not self._binary:
            line = line.rstrip(b"\r")
        if len(line) > self.line_bytes:
            raise too_long(self.name, number)
        return number, line

    def _read(self) -> bytes:
        if self._descriptor is None:
            chunk = self._stream.read(_READ_BYTES)
        elif self._stream.isatty():  # the descriptor of a Windows console uses a legacy code page
            chunk = self._stream.read1(_READ_BYTES)  # type: ignore[attr-defined]
        else:  # bypass the stream's buffer, because a buffered read waits until it is full
            chunk = os.read(self._descriptor, _READ_BYTES)
        self.position += len(chunk)
        return chunk

    def _is_ready(self) -> bool:
        return self._descriptor is None or has_input(self._descriptor, _IDLE_S)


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
