"""File locks on Windows.

A lock belongs to a handle, and makes its bytes unreadable, so all locks lie far beyond the end of
the file. Windows does not report who holds a lock. A process lock therefore consists of two:

* The mutex byte, which only contenders touch.
* A marker byte whose offset is the owner's pid. Others find it by trying shared locks.
"""

from __future__ import annotations

import msvcrt
import os
import sys
from contextlib import suppress
from ctypes import byref
from pathlib import Path
from typing import Final

from embedq.platform.files import NO_FOLLOW, open_descriptor
from embedq.platform.permissions import access_of, restrict
from embedq.platform.windows import api

assert sys.platform == "win32"  # noqa: S101

_MARKERS: Final = 1 << 60
_PID_LIMIT: Final = 1 << 32
_MUTEX, _DESCRIPTOR_LOCK = _MARKERS - 1, _MARKERS - 2
_NO_WAIT, _EXCLUSIVE = 1, 2
_LOCK_VIOLATION: Final = 33


def _lock(fd: int, flags: int, start: int, length: int = 1) -> bool:
    high, low = divmod(length, 1 << 32)
    position = api.Overlapped(offset=start)
    try:
        api.LockFile(msvcrt.get_osfhandle(fd), flags, 0, low, high, byref(position))
    except OSError as error:
        if error.winerror != _LOCK_VIOLATION:
            raise
        return False
    return True


def _unlock(fd: int, start: int, length: int = 1) -> None:
    high, low = divmod(length, 1 << 32)
    position = api.Overlapped(offset=start)
    with suppress(OSError):  # it is not locked
        api.UnlockFile(msvcrt.get_osfhandle(fd), 0, low, high, byref(position))


def _has_marker(fd: int, first_pid: int, count: int) -> bool:
    if not _lock(fd, _NO_WAIT, _MARKERS + first_pid, count):
        return True
    _unlock(fd, _MARKERS + first_pid, count)
    return False


def try_lock(fd: int) -> bool:
    # The marker waits only for a `holder` call of another process.
    return _lock(fd, _EXCLUSIVE | _NO_WAIT, _MUTEX) and _lock(
        fd, _EXCLUSIVE, _MARKERS + os.getpid()
    )


def is_still_locked(_fd: int, /) -> bool:
    """Return True, because closing another handle of the file releases no lock."""
    return True


def unlock(fd: int) -> None:
    _unlock(fd, _MARKERS + os.getpid())
    _unlock(fd, _MUTEX)


def holder(fd: int) -> int | None:
    while _has_marker(fd, 0, _PID_LIMIT):
        pid, count = 0, _PID_LIMIT
        while count := count // 2:
            if not _has_marker(fd, pid, count):
                pid += count
        if _has_marker(fd, pid, 1):  # otherwise the holder has changed during the search
            return pid
    return None


def lock_descriptor(fd: int, *, wait: bool) -> bool:
    return _lock(fd, _EXCLUSIVE if wait else _EXCLUSIVE | _NO_WAIT, _DESCRIPTOR_LOCK)


def unlock_descriptor(fd: int) -> None:
    _unlock(fd, _DESCRIPTOR_LOCK)


def prevent_wal_removal(_fd: int, /) -> bool:
    """Return False. Only a forked child needs this."""
    return False


def open_descriptors() -> list[int]:
    """Return nothing. Only a forked child needs this."""
    return []


def readers_of(_path: str, /) -> list[int]:
    return []


class DatabaseGuard:
    """The host's lock on the database, and the permissions of the -wal and -shm files.

    SQLite creates those files with the permissions of their folder, so `claim` creates them first.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._wal_files = [Path(f"{path}{suffix}") for suffix in ("-wal", "-shm")]
        self._created: list[Path] = []
        self._fd = -1

    def claim(self) -> int | None:
        self._fd = open_descriptor(self._path, os.O_RDWR | NO_FOLLOW)
        if not try_lock(self._fd):
            return holder(self._fd) or 0
        for each in self._wal_files:
            with suppress(FileExistsError, PermissionError):  # or a reader is deleting it
                os.close(open_descriptor(each, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
                self._created.append(each)
        return None

    def protect_wal(self) -> None:
        """Restrict the files again, in case a reader has replaced them since `claim`."""
        self._created.clear()
        for each in self._wal_files:
            if access_of(each, each.stat()).others:
                restrict(each)

    def allow_wal_removal(self) -> None:
        """Do nothing, because SQLite's own locks protect the WAL."""

    def close(self) -> None:
        while self._created:
            with suppress(OSError):  # SQLite has it open, or has deleted it
                if not (unused := self._created.pop()).stat().st_size:
                    unused.unlink()
        fd, self._fd = self._fd, -1
        if fd >= 0:
            unlock(fd)
            os.close(fd)

    def forked_in_child(self) -> None:
        """Do nothing, because Windows has no fork."""
