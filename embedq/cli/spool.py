"""Temporary storage for input that is validated before it is stored."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from tempfile import SpooledTemporaryFile
from typing import Final

from embedq.limits import MIB

#: The line number and the length of the data that follows.
_PREFIX: Final = struct.Struct("QQ")
_PROGRESS_ITEMS: Final = 5_000


class Spool:
    """A sequence of numbered byte strings, which moves to a temporary file when it is large.

    The file is unlinked, so even SIGKILL leaves nothing behind.
    """

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(MIB)  # noqa: SIM115  # see `close`
        self.count = 0

    def append(self, number: int, data: bytes) -> None:
        """Add an item. Raises OSError."""
        try:
            self._file.write(_PREFIX.pack(number, len(data)) + data)
        except OSError as error:
            raise OSError(
                f"cannot write a temporary file (set TMPDIR to change its directory): {error}"
            ) from error
        self.count += 1

    def extend(
        self, items: Iterable[tuple[int, bytes]], progress: Callable[[int], object]
    ) -> None:
        """Add items, and pass their count to `progress` at intervals. Raises OSError."""
        for number, data in items:
            self.append(number, data)
            if self.count % _PROGRESS_ITEMS == 0:
                progress(self.count)

    def __iter__(self) -> Iterator[tuple[int, bytes]]:
        """Yield the items in their original order. No item may be added afterwards."""
        self._file.seek(0)
        read = self._file.read
        for _ in range(self.count):
            number, length = _PREFIX.unpack(read(_PREFIX.size))
            yield number, read(length)

    def close(self) -> None:
        """Delete the items."""
        with suppress(OSError):  # on a full disk, the discarded buffer cannot be flushed
            self._file.close()
