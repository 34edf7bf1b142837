"""Streaming input for `embedq put` and `import`: decoding, line splitting and batching."""

from __future__ import annotations

import codecs
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import BinaryIO, Final, NamedTuple

from embedq.errors import InvalidOption, LimitExceeded
from embedq.limits import LIMITS
from embedq.platform.pipes import has_input
from embedq.support.textfile import iter_utf8

#: The maximum number of lines and bytes per batch.
BATCH_LINES: Final = 1000
BATCH_BYTES: Final = 1 << 20

_READ_BYTES: Final = 1 << 16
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

    Text is converted to UTF-8. Binary input is split at LF and is otherwise unchanged.
    `line_bytes` limits the length of a line, by default to that of a body. `allow_nul` accepts
    NUL characters after the first line.
    """

    def __init__(
        self,
        stream: BinaryIO,
        name: str,
        encoding: str | None = None,
        *,
        binary: bool = False,
        line_bytes: int | None = None,
        allow_nul: bool = False,
    ) -> None:
        check_encoding(encoding)
        self.name = name
        self.line_bytes = line_bytes or LIMITS.body_bytes
        #: The number of bytes that have been read.
        self.position = 0
        self._head = b""
        self._stream = stream
        self._encoding = encoding
        self._binary = binary
        self._allow_nul = allow_nul
        #: The descriptor of a pipe or a terminal, for which a read can wait.
        self._descriptor: int | None = None
        with suppress(OSError):  # an in-memory stream has no descriptor
            if not stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
                self._descriptor = stream.fileno()

    def check_text(self) -> None:
        """Refuse a file that cannot be decoded. A pipe is not read. Call it before `lines`."""
        if self._descriptor is None and not self._binary:
            start = self._stream.tell()
            for _ in self._chunks(endings=False):
                pass
            self._stream.seek(start)
            self.position = 0

    def peek(self, size: int) -> bytes:
        """Return the first `size` bytes, undecoded. Call it before `lines`."""
        while len(self._head) < size and (chunk := self._read()):
            self._head += chunk
        return self._head[:size]

    def lines(self, *, endings: bool = False) -> Iterator[Line | None]:
        """Yield each line, and None before waiting.

        With `endings`, a line keeps its ending and a byte order mark, either of which can be part
        of a quoted CSV value.
        """
        mark = b"" if endings or self._binary else codecs.BOM_UTF8
        number = 1
        rest = bytearray()
        for chunk in self._chunks(endings=endings):
            if chunk is None:
                yield None
                continue
            complete = chunk.splitlines(keepends=True) if endings else chunk.split(b"\n")
            partial = b"" if endings and chunk.endswith((b"\r", b"\n")) else complete.pop()
            if complete:
                complete[0] = bytes(rest) + complete[0]
                rest = bytearray()
            rest += partial
            for line in complete:
                if len(line) > self.line_bytes:
                    raise too_long(self.name, number)
                yield number, line.removeprefix(mark)
                number += 1
            if len(rest) > self.line_bytes:  # refuse the line before reading all of it
                raise too_long(self.name, number)
        if last := bytes(rest).removeprefix(mark):
            yield number, last

    def _chunks(self, *, endings: bool) -> Iterator[bytes | None]:
        chunks: Iterator[bytes] = chain(filter(None, [self._head]), iter(self._read, b""))
        if not self._binary:
            chunks = iter_utf8(
                chunks, self.name, self._encoding, keep_endings=endings, allow_nul=self._allow_nul
            )
        for chunk in chunks:
            yield chunk
            if self._descriptor is not None and not has_input(self._descriptor, _IDLE_S):
                yield None

    def _read(self) -> bytes:
        if self._descriptor is None:
            chunk = self._stream.read(_READ_BYTES)
        elif self._stream.isatty():  # the descriptor of a Windows console uses a legacy code page
            chunk = self._stream.read1(_READ_BYTES)  # type: ignore[attr-defined]
        else:  # bypass the stream's buffer, because a buffered read waits until it is full
            chunk = os.read(self._descriptor, _READ_BYTES)
        self.position += len(chunk)
        return chunk


def check_encoding(encoding: str | None) -> None:
    """Refuse an --encoding that is not a Python text codec."""
    try:
        "a".encode(encoding or "utf-8")
    except (LookupError, UnicodeError):
        raise InvalidOption(
            f"unknown --encoding {encoding!r}",
            hint="use a name such as utf-8, utf-16-le or cp1252",
            argument="encoding",
        ) from None


def too_long(name: str, number: int) -> LimitExceeded:
    """Return the error for a line that exceeds the maximum body size."""
    return LimitExceeded(
        f"{name}, line {number} is longer than body_bytes={LIMITS.body_bytes}",
        hint="store the data in a file and put its path",
        limit="body_bytes",
        line=number,
    )


def batched(lines: Iterable[Line | None], header_bytes: int = 0) -> Iterator[Batch]:
    """Group lines into batches. None ends the current batch, even if it is empty.

    After Ctrl-C or SIGTERM, the last batch is still yielded, because a pipe cannot be read again.
    `header_bytes` is added to the size of each line.
    """
    batch: list[Line] = []
    size = 0
    try:
        for line in lines:
            if line is not None:
                batch.append(line)
                size += len(line[1]) + header_bytes
            if line is None or len(batch) >= BATCH_LINES or size >= BATCH_BYTES:
                full, batch, size = batch, [], 0
                yield Batch(full, idle=line is None)
    except (KeyboardInterrupt, SystemExit):
        yield Batch(batch, idle=True)
        raise
    if batch:
        yield Batch(batch, idle=True)
