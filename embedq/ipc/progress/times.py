"""The file in which a consumer keeps the times of its handler calls until they are committed.

Only queues with a history need it. It is beside the progress table and has one record per slot.
Like the table, it needs no sync to survive a kill.
"""

from __future__ import annotations

import mmap
import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

from embedq.broker.state import Times
from embedq.platform.files import NO_BLOCK, NO_FOLLOW, open_descriptor
from embedq.support.locks import new_lock

SUFFIX: Final = ".times"

#: The lease counter, the start and the end.
_RECORD: Final = struct.Struct("<Qqq")
_RECORD_BYTES: Final = _RECORD.size
_MAX_BYTES: Final = _RECORD_BYTES << 20
_FLAGS: Final = NO_FOLLOW | NO_BLOCK
_pack_into = _RECORD.pack_into


class TimesFile:
    """The writable file of a progress table with `slots` slots, created on first use."""

    def __init__(self, table_path: Path, slots: int) -> None:
        self.path = table_path.with_suffix(SUFFIX)
        self._size = slots * _RECORD_BYTES
        self._map: mmap.mmap | None = None
        self._lock = new_lock()

    def write(self, slot: int, counter: int, times: Times) -> bool:
        """Store the times of a delivery, and return whether that has succeeded. Thread-safe."""
        try:
            mapping = self._create() if self._map is None else self._map
            _pack_into(mapping, slot * _RECORD_BYTES, counter, *times)
        except (OSError, TypeError, ValueError):  # the latter two after `close`
            return False
        return True

    def _create(self) -> mmap.mmap:
        with self._lock:
            if not self._size:
                raise ValueError("the file is closed")
            if self._map is None:
                fd = open_descriptor(self.path, os.O_RDWR | os.O_CREAT | _FLAGS, 0o600)
                with os.fdopen(fd, "r+b") as file:
                    # On a full disk, writing to a sparse mapping raises SIGBUS.
                    file.write(bytes(self._size))
                    file.flush()
                    self._map = mmap.mmap(fd, self._size)
            return self._map

    def close(self) -> None:
        """Close the file. Idempotent."""
        with self._lock:
            self._size = 0
            if self._map is not None:
                self._map.close()


def read_times(table_path: str | Path) -> dict[int, Times]:
    """Return the recorded times by lease counter. Without them, the history has the host's."""
    data = b""
    with suppress(OSError):
        fd = open_descriptor(Path(table_path).with_suffix(SUFFIX), os.O_RDONLY | _FLAGS)
        with os.fdopen(fd, "rb") as file:
            data = file.read(min(os.fstat(fd).st_size, _MAX_BYTES))
    used = min(len(data.rstrip(b"\0")) + _RECORD_BYTES - 1, len(data)) // _RECORD_BYTES
    records = _RECORD.iter_unpack(data[: used * _RECORD_BYTES])
    return {counter: (started, ended) for counter, started, ended in records}
