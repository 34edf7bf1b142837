"""Files on Linux and macOS."""

from __future__ import annotations

import errno
import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from embedq.platform.standard_descriptors import above_standard, reserve_standard_descriptors
from embedq.platform.types import Mount

assert sys.platform != "win32"  # noqa: S101

if TYPE_CHECKING:
    import mmap

with suppress(ImportError):  # see `is_supported`
    import fcntl

#: Flags of `open_descriptor`: refuse a symbolic link, and do not wait for a named pipe.
NO_FOLLOW: Final[int] = os.O_NOFOLLOW
NO_BLOCK: Final[int] = os.O_NONBLOCK
#: The command that lists the hard links of a file.
LIST_LINKS: Final[str] = "find -samefile"

_MOUNTINFO: Final = Path("/proc/self/mountinfo")
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_NO_ALLOCATION: Final = frozenset({errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP})


def open_descriptor(path: str | os.PathLike[str], flags: int, mode: int = 0o777) -> int:
    """Like `os.open`, but return a descriptor above 2, even if another thread closes one now.

    The file is binary, and it can be renamed or deleted while it is open.
    """
    reserve_standard_descriptors()
    return above_standard(os.open(path, flags, mode))


def name_problem(_path: str, /) -> str | None:
    """Return why the system cannot store a file under this path, if it reserves some names."""
    return None


def length_problem(_path: str, _suffix_length: int, /) -> str | None:
    """Return the remedy if a path with a suffix exceeds a limit that is configurable."""
    return None


def network_drive(_path: str, /) -> Mount | None:
    """Return the network drive or share of a path that need not exist. Only Windows has them."""
    return None


def is_in_use(_error: OSError, /) -> bool:
    """Return whether a call probably failed because the file is open, as it does on Windows."""
    return False


def read_at(fd: int, size: int, offset: int) -> bytes:
    """Read at an offset. The file position is unspecified afterwards."""
    return os.pread(fd, size, offset)


def write_at(fd: int, data: bytes, offset: int) -> int:
    """Write at an offset, and return the number of bytes written. See `read_at`."""
    return os.pwrite(fd, data, offset)


def add_name(temporary: Path, path: Path) -> None:
    """Make a file appear at `path`, which must not exist. The caller then removes `temporary`."""
    path.hardlink_to(temporary)


def remove_unless_mapped(path: Path) -> None:
    """Remove a file if it exists. Windows keeps a file that any process has mapped into memory."""
    path.unlink(missing_ok=True)


def remove_shared(path: Path) -> None:
    """Remove a file if it exists, and free its name even if another process has the file open.

    Windows may keep the file for a time, with the suffix ".removed".
    """
    path.unlink(missing_ok=True)


def is_junction(_entry: os.DirEntry[str], /) -> bool:
    """Return whether a folder is a link of a kind that `is_symlink` does not report."""
    return False


def disable_read_ahead(mapping: mmap.mmap) -> None:
    """Tell the system that the pages of a mapping are used in random order."""
    from mmap import MADV_RANDOM  # noqa: PLC0415  # the caller has imported the module

    mapping.madvise(MADV_RANDOM)


def sync_descriptor(fd: int) -> None:
    """Flush an open file to stable storage. On macOS, fsync() leaves it in the drive's cache."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in {errno.EINVAL, errno.ENOTSUP, errno.ENOTTY}:
                raise
        else:
            return
    os.fsync(fd)


def sync_file(path: Path) -> None:
    """Flush a file's content to stable storage. Use `sync_folder` for its directory entry."""
    fd = open_descriptor(path, os.O_RDONLY)
    try:
        sync_descriptor(fd)
    finally:
        os.close(fd)


def sync_folder(folder: Path) -> None:
    """Flush a directory's entries to stable storage, if the file system supports that."""
    fd = open_descriptor(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_descriptor(fd)
    except OSError as error:
        # EINVAL: directory sync is not supported.
        if error.errno != errno.EINVAL:
            raise
    finally:
        os.close(fd)


def preallocate(fd: int, size: int) -> bool:
    """Allocate the blocks of an empty file without writing them. Return whether that worked."""
    if not hasattr(os, "posix_fallocate"):  # macOS
        return False
    try:
        os.posix_fallocate(fd, 0, size)
    except OSError as error:
        if error.errno not in _NO_ALLOCATION:
            raise
        return False
    # Without native support, libc writes zeros, which some file systems do not store.
    os.fsync(fd)
    if os.fstat(fd).st_blocks * 512 >= size:
        return True
    os.ftruncate(fd, 0)
    return False


def free_bytes(folder: str | os.PathLike[str]) -> int:
    """Return the free space of a folder's file system, without the blocks reserved for root."""
    found = os.statvfs(folder)
    return found.f_bavail * found.f_frsize


def read_mounts(_path: Path, /) -> tuple[Mount, ...] | None:
    """Return mounts that include the one of a path, or None if they are unavailable (macOS)."""
    try:
        text = _MOUNTINFO.read_text("utf-8", "surrogateescape")
    except FileNotFoundError:
        return None
    return _parse_mounts(text)


def _parse_mounts(mountinfo: str) -> tuple[Mount, ...]:
    """Parse /proc/self/mountinfo, skipping malformed lines."""
    mounts: list[Mount] = []
    # splitlines() would also split at characters that are valid in a mount point.
    for line in mountinfo.split("\n"):
        left, separator, right = line.partition(" - ")
        fields = left.split(" ")
        if separator and len(fields) > 4:  # noqa: PLR2004 - the fifth field is the mount point
            mounts.append(Mount(_unescape(fields[4]), _unescape(right.split(" ")[0])))
    return tuple(mounts)


def _unescape(field: str) -> str:
    # Space, tab, newline and backslash are written as a backslash and three octal digits.
    if "\\" not in field:
        return field
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)


def boot_id() -> str | None:
    """Return a value that changes when the machine restarts. Only Linux has one."""
    try:
        return _BOOT_ID.read_text("ascii").strip()
    except FileNotFoundError:
        return None
