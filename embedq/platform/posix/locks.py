"""File locks that survive when the application opens and closes the locked file.

A process loses all its classic POSIX record locks on a file when it closes any descriptor of that
file, for example while copying the data directory. Open file description (OFD) locks belong to
one descriptor and are not affected. However, forked children inherit them and the kernel reports
no pid for them, so a process lock combines both kinds:

* A classic lock on byte 0, for which the kernel reports the pid across pid namespaces.
* An OFD lock on a marker byte whose offset encodes the owner's pid namespace and pid. The marker
  of a process that has exited was inherited by a forked child and is ignored.

These bytes must not change, because the lock also excludes the hosts of other releases. Only the
classic lock is used on systems without OFD locks.
"""

from __future__ import annotations

import errno
import logging
import os
import struct
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from embedq.platform.files import open_descriptor
from embedq.platform.processes import has_exited

assert sys.platform != "win32"  # noqa: S101

with suppress(ImportError):  # see `is_supported`
    import fcntl

_MACOS: Final = sys.platform == "darwin"
_FLOCK: Final = struct.Struct("qqihh" if _MACOS else "hhqqi4x")
_CONFLICT: Final = frozenset({errno.EACCES, errno.EAGAIN})
_UNSUPPORTED: Final = frozenset({errno.EINVAL, errno.ENOSYS, errno.ENOTSUP})

#: The kernel's numbers, for Python builds whose `fcntl` module does not define the commands.
_OFD_COMMANDS: Final = {
    "darwin": {"F_OFD_SETLK": 90, "F_OFD_GETLK": 92},
    "linux": {"F_OFD_SETLK": 37, "F_OFD_GETLK": 36},
}.get(sys.platform, {})

_log = logging.getLogger("embedq.storage")

# Markers lie above every byte that SQLite locks, so they also work on a database file.
_MARKERS_START: Final = 1 << 60
_MARKERS_END: Final = 1 << 61
_PID_LIMIT: Final = 1 << 24

# (offset, length) of the ranges that every open SQLite connection read-locks in WAL mode.
_DATABASE_SHARED: Final = (0x40000002, 510)
_SHM_IN_USE: Final = (128, 1)

_LOCKS: Final = Path("/proc/locks")

#: Fields of a line of /proc/locks: number, POSIX, ADVISORY, READ, pid, maj:min:inode, start, end.
_FIELDS: Final = 8


class _Lock(NamedTuple):
    """A `struct flock`. The kernel reports pid -1 for an OFD lock."""

    type: int
    start: int
    length: int
    pid: int = 0


def try_lock(fd: int) -> bool:
    """Take the process lock on a file without waiting, and return whether that succeeded.

    The owner may call this again to restore its classic lock. Forked children should close `fd`.
    """
    if holder(fd) is not None:
        return False
    try:
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)
        marked = _set_marker(fd)
    except OSError as error:
        if error.errno not in _CONFLICT:
            raise
        return False
    # Checked after setting the marker, so at least one of two contenders sees the other.
    return not marked or _marker_owner(fd) is None


def is_still_locked(fd: int) -> bool:
    """Restore the classic part of a process lock; return False if the lock was lost."""
    if try_lock(fd):
        return True
    try:
        return _set_marker(fd)  # a contender backs off when it sees this marker
    except (BlockingIOError, PermissionError):
        return False


def unlock(fd: int) -> None:
    """Release the OFD locks of `fd`. Closing it is not enough while a child has a copy."""
    _ofd("F_OFD_SETLK", fd, _Lock(fcntl.F_UNLCK, 0, 0))


def holder(fd: int) -> int | None:
    """Return the pid that holds the process lock, 0 if it is not visible, or None if unlocked."""
    owner = _marker_owner(fd)
    if owner:
        return owner
    found = _fcntl(fcntl.F_GETLK, fd, _Lock(fcntl.F_WRLCK, 0, 1))
    return owner if found.type == fcntl.F_UNLCK else max(0, found.pid)


def prevent_wal_removal(fd: int) -> bool:
    """Keep SQLite from deleting the WAL of the database `fd`. Return False if not supported."""
    return _ofd("F_OFD_SETLK", fd, _Lock(fcntl.F_RDLCK, *_DATABASE_SHARED)) is not None


def lock_descriptor(fd: int, *, wait: bool) -> bool:
    """Take a lock that also excludes other threads, and return whether that succeeded."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def unlock_descriptor(fd: int) -> None:
    """Undo `lock_descriptor`. Closing `fd` is not enough while a forked child has a copy."""
    fcntl.flock(fd, fcntl.LOCK_UN)


def open_descriptors() -> list[int]:
    """Return the descriptors of this process, among which a forked child finds SQLite's."""
    return [int(each.name) for each in Path("/dev/fd").iterdir()]


def readers_of(path: str, locks: Path = _LOCKS) -> list[int]:
    """Return the pids of other processes that hold a read lock on the -shm file.

    The result is always empty on systems without /proc/locks.
    """
    try:
        inode = Path(f"{path}-shm").stat().st_ino
        lines = locks.read_text(encoding="ascii", errors="replace").splitlines()
    except OSError:
        return []
    found = set()
    for line in lines:
        fields = line.split()
        if len(fields) < _FIELDS or fields[1] != "POSIX" or fields[3] != "READ":
            continue
        # Compare only the inode, because some file systems report a different device number.
        if fields[5].rpartition(":")[2] == str(inode) and fields[4].isdigit():
            found.add(int(fields[4]))
    return sorted(found - {os.getpid()})


class DatabaseGuard:
    """The host's OFD locks on the database and its -shm file.

    They duplicate SQLite's own locks. If those are lost, a reader in another process concludes
    that it is the only connection, truncates the -shm file and deletes the live WAL.

    Pass the guard to `on_fork`.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._pid = os.getpid()
        self._fds: list[int] = []

    def claim(self) -> int | None:
        """Mark the database as hosted; return the pid of another host (0 if not visible), if any.

        This excludes a second host even after the lock file has been deleted.
        """
        fd = self._open(self._path)
        marked = _set_marker(fd)
        # A classic query ignores this process's classic locks, but reports a working OFD lock.
        probe = _Lock(fcntl.F_WRLCK, _marker_offset(), 1)
        if not marked or _fcntl(fcntl.F_GETLK, fd, probe).type == fcntl.F_UNLCK:
            _log.warning(
                "database %s: this system does not support open file description locks, so "
                "confirmed messages can be lost if this process opens or copies the database's "
                "files; use `embedq backup TARGET` for copies, or set sidecar=True",
                self._path,
            )
        return _marker_owner(fd) if marked else None

    def protect_wal(self) -> None:
        """Duplicate the locks of a connection that has the database open in WAL mode."""
        prevent_wal_removal(self._fds[0])
        shm = self._open(Path(f"{self._path}-shm"))
        _ofd("F_OFD_SETLK", shm, _Lock(fcntl.F_RDLCK, *_SHM_IN_USE))

    def allow_wal_removal(self) -> None:
        """Allow SQLite to checkpoint and delete the WAL when the last connection closes.

        Recent SQLite versions also keep the WAL while another owner locks the -shm file. That lock
        is replaced by a classic one, so that no reader can truncate the file before it is closed.
        """
        if self._fds and self._pid == os.getpid():
            _ofd("F_OFD_SETLK", self._fds[0], _Lock(fcntl.F_UNLCK, *_DATABASE_SHARED))
            for shm in self._fds[1:]:
                _fcntl(fcntl.F_SETLK, shm, _Lock(fcntl.F_RDLCK, *_SHM_IN_USE))
                unlock(shm)

    def close(self) -> None:
        """Release all locks. Call this after closing the store's connections."""
        fds, self._fds = self._fds, []
        for fd in fds:
            unlock(fd)
        with suppress(IndexError):
            while True:
                fds.append(_deferred_closes.pop())
        for fd in fds:
            found = _ofd("F_OFD_GETLK", fd, _Lock(fcntl.F_WRLCK, 0, 0))
            if found is not None and found.pid == os.getpid():
                _deferred_closes.append(fd)
            else:
                os.close(fd)

    def forked_in_child(self) -> None:
        """Close the inherited descriptors without releasing the parent's locks."""
        while self._fds:
            os.close(self._fds.pop())

    def _open(self, path: Path) -> int:
        self._fds.append(open_descriptor(path, os.O_RDWR | os.O_NOFOLLOW))
        return self._fds[-1]


#: Descriptors of files that another SQLite connection of this process still uses. Closing them
#: would drop that connection's locks, so the next `DatabaseGuard.close` tries again.
_deferred_closes: list[int] = []


def _fcntl(command: int, fd: int, lock: _Lock) -> _Lock:
    kind, start, length, pid = lock
    if _MACOS:
        request = _FLOCK.pack(start, length, pid, kind, os.SEEK_SET)
        start, length, pid, kind, _ = _FLOCK.unpack(fcntl.fcntl(fd, command, request))
    else:
        request = _FLOCK.pack(kind, os.SEEK_SET, start, length, pid)
        kind, _, start, length, pid = _FLOCK.unpack(fcntl.fcntl(fd, command, request))
    return _Lock(kind, start, length, pid)


def _ofd(command: str, fd: int, lock: _Lock) -> _Lock | None:
    """Run an OFD lock command; return None if the system does not support it."""
    number = getattr(fcntl, command, _OFD_COMMANDS.get(command))
    if number is None:
        return None
    try:
        return _fcntl(number, fd, lock)
    except OSError as error:
        if error.errno in _UNSUPPORTED:
            return None
        raise


def _pid_namespace() -> int:
    """Return a number that identifies this process's pid namespace, or 0 if it is unknown."""
    try:
        return Path("/proc/self/ns/pid").stat().st_ino & 0xFFFFFFFF
    except OSError:
        return int(_MACOS)  # macOS has a single namespace


def _marker_offset() -> int:
    return _MARKERS_START + _pid_namespace() * _PID_LIMIT + os.getpid()


def _set_marker(fd: int) -> bool:
    """Lock this process's marker byte; return False if OFD locks are not supported."""
    return _ofd("F_OFD_SETLK", fd, _Lock(fcntl.F_RDLCK, _marker_offset(), 1)) is not None


def _marker_owner(fd: int) -> int | None:
    """Return the pid of a live process with a marker, 0 if it is in another namespace, or None."""
    ranges = [(_MARKERS_START, _MARKERS_END)]
    while ranges:
        start, end = ranges.pop()
        if start == end:
            continue
        found = _ofd("F_OFD_GETLK", fd, _Lock(fcntl.F_WRLCK, start, end - start))
        if found is None or found.type == fcntl.F_UNLCK or found.length != 1:
            continue
        namespace, pid = divmod(found.start - _MARKERS_START, _PID_LIMIT)
        if not namespace or namespace != _pid_namespace():
            return 0
        if not has_exited(pid):
            return pid
        ranges += [(start, found.start), (found.start + 1, end)]
    return None
