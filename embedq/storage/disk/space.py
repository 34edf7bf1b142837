"""Monitor free disk space and reserve some for acks.

Even a delete needs space in the WAL. New input is therefore refused below a watermark. Running
work may use most of that reserve, so that a backlog can drain. A preallocated ballast file is
deleted if the disk fills up anyway.
"""

import errno
import os
import stat
from collections.abc import Callable
from typing import Final

from embedq.errors import InvalidOption, StoreFull
from embedq.platform.files import free_bytes, open_descriptor, preallocate, write_at
from embedq.platform.permissions import restore_owner_access
from embedq.platform.retry import remove_file
from embedq.storage.database import Connection
from embedq.storage.disk.files import PRIVATE_MODE, DatabaseFiles, translate_os_error
from embedq.support.locks import new_lock

_MIB: Final = 1024 * 1024
_CHUNK: Final = 64 * 1024

#: The space needed to create the -wal and -shm files.
_OPEN_BYTES: Final = 256 * 1024

#: Free space counts as ample above this multiple of the watermark.
_AMPLE_FACTOR: Final = 4
_NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT})


def free_page_bytes(db: Connection) -> int:
    """Return the size of the pages that a SQLite file reuses before it grows."""
    (pages,) = db.execute("PRAGMA freelist_count").fetchone()
    (page_size,) = db.execute("PRAGMA page_size").fetchone()
    return int(pages * page_size)


def minimum_bytes(watermark_bytes: int) -> int:
    """Return the part of the reserve that no put may use, because acks and the WAL need it."""
    return watermark_bytes // 8


class DiskSpace:
    """Tracks free space in bytes and decides whether puts are refused. Thread-safe.

    `low`, `ample` and `free` are plain attributes, so that checking them on each put is cheap.
    Only `refresh` and `drop_ballast` update them.
    """

    def __init__(
        self,
        files: DatabaseFiles,
        watermark_bytes: int,
        ballast_bytes: int,
        measure: Callable[[str], int] = free_bytes,
    ) -> None:
        """Validate the sizes without accessing the disk.

        `ballast_bytes=0` disables the ballast.
        """
        for name, value in (("watermark", watermark_bytes), ("ballast", ballast_bytes)):
            if value < 0:
                raise InvalidOption(
                    f"{name}_bytes must not be negative, got {value}", argument=f"{name}_bytes"
                )
        self.low = False
        #: Whether there is enough space to postpone checkpoints.
        self.ample = False
        self.free = 0
        self._path = files.path
        self._ballast_path = files.ballast_path
        self._watermark = watermark_bytes
        self._minimum = minimum_bytes(watermark_bytes)
        self._has_reserve = True
        self._ballast = ballast_bytes
        self._measure = measure
        self._lock = new_lock()
        # Set after a write failed for lack of space. The measurement can ignore quotas, so only
        # recreating the ballast proves that space is available again.
        self._exhausted = False

    @property
    def resume_bytes(self) -> int:
        """The free space at which puts are accepted again."""
        if self._exhausted:
            return 2 * self._watermark + self._ballast + 1
        # 25% hysteresis keeps the state from flapping.
        return self._watermark + self._watermark // 4

    def refresh(self, reusable_bytes: Callable[[], int] = int) -> None:
        """Measure free space, update `low`, and recreate the ballast if there is enough space.

        `reusable_bytes` returns the size of the database's free pages. They count as free space,
        unless the disk itself has less than the minimum, which the WAL needs.

        Raises StoreFailed if a system call fails.
        """
        with self._lock:
            try:
                self.free = on_disk = self._measure(os.fspath(self._path.parent))
                self.ample = on_disk > _AMPLE_FACTOR * self._watermark + self._ballast
                # The space of a deleted ballast is meant for acks.
                self._has_reserve = on_disk >= self._minimum + self._exhausted * 2 * self._ballast
                if self._has_reserve and not self.ample:
                    self.free += reusable_bytes()
                if self.free > 2 * self._watermark + self._ballast and self._ensure_ballast():
                    self._exhausted = False
            except OSError as error:
                raise translate_os_error(self._path, "check free disk space", error) from error
            if self._exhausted or self.free < self._watermark:
                self.low = True
            elif self.free >= self.resume_bytes:
                self.low = False

    def check(self, *, uses_reserve: bool = False) -> None:
        """Raise StoreFull while such puts are refused, with the sizes of the last `refresh`."""
        if not self.low or (uses_reserve and self._has_reserve):
            return
        state = "was full" if self._exhausted else f"has {_mib(self.free)} free"
        raise StoreFull(
            f"database {self._path}: the disk {state} and {_mib(self._watermark)} is reserved for "
            "running work and acks, so puts are refused",
            hint=(
                f"free disk space (puts resume automatically at {_mib(self.resume_bytes)}), "
                "or lower disk_watermark_bytes"
            ),
            free_bytes=self.free,
            watermark_bytes=self._watermark,
            resume_bytes=self.resume_bytes,
        )

    def drop_ballast(self) -> bool:
        """Delete the ballast after a disk-full error. Return False if it did not exist.

        Puts are refused until `refresh` recreates it. Raises StoreFailed if it cannot be deleted.
        """
        with self._lock:
            self.low = self._exhausted = True
            self.ample = self._has_reserve = False
            try:
                remove_file(self._ballast_path)
            except FileNotFoundError:
                return False
            except OSError as error:
                raise translate_os_error(self._path, "delete the ballast file", error) from error
            return True

    def _ensure_ballast(self) -> bool:
        """Create the ballast unless it is complete. Return False if the disk is full."""
        if self._ballast == 0 or self._has_ballast():
            return True
        remove_file(self._ballast_path, missing_ok=True)
        try:
            self._make_ballast()
        except OSError as error:
            remove_file(self._ballast_path, missing_ok=True)
            if error.errno in _NO_SPACE:
                return False
            raise
        return True

    def _make_ballast(self) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        fd = open_descriptor(self._ballast_path, flags, PRIVATE_MODE)
        try:
            restore_owner_access(fd)
            _allocate(fd, self._ballast)
            os.fsync(fd)
        finally:
            os.close(fd)

    def _has_ballast(self) -> bool:
        # Both allocation methods reach the full size only when they finish.
        try:
            found = self._ballast_path.stat(follow_symlinks=False)
        except FileNotFoundError:
            return False
        return stat.S_ISREG(found.st_mode) and found.st_size == self._ballast


def free_space_for_open(files: DatabaseFiles) -> None:
    """Delete the ballast if the disk is too full to open the database. Raises StoreFailed."""
    path = files.path
    try:
        if free_bytes(path.parent) < _OPEN_BYTES:
            remove_file(files.ballast_path, missing_ok=True)
    except OSError as error:
        raise translate_os_error(path, "free disk space", error) from error


def _allocate(fd: int, size: int) -> None:
    """Allocate `size` bytes that are neither sparse nor compressible."""
    if preallocate(fd, size):
        return
    for start in range(0, size, _CHUNK):
        chunk = os.urandom(min(_CHUNK, size - start))
        if write_at(fd, chunk, start) != len(chunk):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _mib(size: int) -> str:
    return f"{size / _MIB:.1f} MiB"
