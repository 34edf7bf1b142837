"""Files on Windows."""

from __future__ import annotations

import ctypes
import errno
import msvcrt
import os
import re
import stat
import sys
import winreg
from contextlib import suppress
from ctypes import byref
from ctypes.wintypes import DWORD
from pathlib import Path
from typing import TYPE_CHECKING, Final

from embedq.platform.retry import rename_file, replace_file
from embedq.platform.standard_descriptors import above_standard, reserve_standard_descriptors
from embedq.platform.types import Mount
from embedq.platform.windows import api, permissions

assert sys.platform == "win32"  # noqa: S101

if TYPE_CHECKING:
    import mmap

#: No flag of the C runtime has this value.
NO_FOLLOW: Final[int] = 1 << 30
#: Named pipes are not part of a file system.
NO_BLOCK: Final[int] = 0
LIST_LINKS: Final[str] = "fsutil hardlink list"

_READ, _WRITE = 0x80000000, 0x40000000
_ACCESS: Final = {os.O_RDONLY: _READ, os.O_WRONLY: _WRITE, os.O_RDWR: _READ | _WRITE}
#: FILE_SHARE_READ, FILE_SHARE_WRITE and FILE_SHARE_DELETE. `os.open` omits the last one.
_SHARE_ALL: Final = 7
_CREATE_NEW, _OPEN_EXISTING, _OPEN_ALWAYS = 1, 3, 4
_NORMAL, _OPEN_REPARSE_POINT = 0x80, 0x200000
_ACCESS_DENIED, _SHARING_VIOLATION, _END_OF_FILE = 5, 32, 38
#: The last two are ERROR_LOCK_VIOLATION and ERROR_USER_MAPPED_FILE.
_IN_USE: Final = (_SHARING_VIOLATION, 33, 1224)
_REMOTE_DRIVE: Final = 4
_NAME_LENGTH: Final = 261
#: MAX_PATH without the terminating NUL.
_PATH_LENGTH: Final = 259
_FILE_SYSTEM_KEY: Final = r"SYSTEM\CurrentControlSet\Control\FileSystem"

#: These names refer to devices in every folder, and with any extension.
_DEVICE: Final = r"(?i)(CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(?:COM|LPT)[1-9¹²³]) *(?:\.|$)"
#: A colon selects an alternate data stream. SQLite replaces an unpaired surrogate.
_FORBIDDEN: Final = r'[<>:"|?*\x00-\x1f\ud800-\udfff]'


def open_descriptor(path: str | os.PathLike[str], flags: int, mode: int = 0o777) -> int:
    name = os.fspath(path)
    if "\0" in name:
        raise ValueError("embedded null character")
    is_private = flags & os.O_CREAT and not mode & 0o077
    reserve_standard_descriptors()
    with api.naming(name):
        handle = api.CreateFile(
            name,
            _ACCESS[flags & (os.O_WRONLY | os.O_RDWR)] | 0x80,  # FILE_READ_ATTRIBUTES, for fstat
            _SHARE_ALL,
            byref(permissions.private_attributes(is_folder=False)) if is_private else None,
            _disposition(flags),
            _OPEN_REPARSE_POINT if flags & (NO_FOLLOW | os.O_EXCL) else _NORMAL,
            None,
        )
    try:
        fd = msvcrt.open_osfhandle(handle, flags & os.O_APPEND | os.O_NOINHERIT)
    except BaseException:
        api.CloseHandle(handle)
        raise
    try:
        if flags & NO_FOLLOW and _is_link(fd, name):
            raise OSError(errno.ELOOP, "the file is a symbolic link", name)  # noqa: TRY301
        if flags & os.O_TRUNC:  # CREATE_ALWAYS must not be combined with OPEN_REPARSE_POINT
            os.ftruncate(fd, 0)
    except BaseException:
        os.close(fd)
        raise
    return above_standard(fd)


def _disposition(flags: int) -> int:
    if not flags & os.O_CREAT:
        return _OPEN_EXISTING
    return _CREATE_NEW if flags & os.O_EXCL else _OPEN_ALWAYS


def _is_link(fd: int, name: str) -> bool:
    is_reparse_point = os.fstat(fd).st_file_attributes & stat.FILE_ATTRIBUTE_REPARSE_POINT
    return bool(is_reparse_point) and Path(name).is_symlink()


def name_problem(path: str, /) -> str | None:
    parsed = Path(path)
    if parsed.drive.startswith("\\\\.\\"):
        return "it refers to a device"
    names = parsed.parts
    if parsed.anchor:
        names = names[1:]
    for name in names:
        if forbidden := re.search(_FORBIDDEN, name):
            return f"Windows does not allow {forbidden[0]!r} in a name"
        if device := re.match(_DEVICE, name):
            return f"Windows reserves the name {device[1]!r} for a device"
        if name != ".." and name.endswith((".", " ")):
            return f"Windows does not allow the name {name!r} to end with a dot or a space"
    return None


def length_problem(path: str, suffix_length: int, /) -> str | None:
    limit = _PATH_LENGTH - suffix_length
    length = len(os.path.abspath(path).encode("utf-16-le")) // 2  # noqa: PTH100
    if length <= limit or path.startswith("\\\\?\\") or _has_long_paths():
        return None
    return (
        f"choose an absolute path of at most {limit} characters, or set LongPathsEnabled to 1 "
        rf"in the registry key HKEY_LOCAL_MACHINE\{_FILE_SYSTEM_KEY}"
    )


def _has_long_paths() -> bool:
    with suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, _FILE_SYSTEM_KEY) as key:
        return bool(winreg.QueryValueEx(key, "LongPathsEnabled")[0])
    return False


def network_drive(path: str, /) -> Mount | None:
    # The path is resolved last, because resolving it would connect to the server.
    absolute = os.path.abspath(path)  # noqa: PTH100
    return _remote(Path(absolute).anchor) or _remote(Path(os.path.realpath(absolute)).anchor)


def _remote(anchor: str) -> Mount | None:
    """Every kind of network drive is reported as smb."""
    root = anchor.removeprefix("\\\\?\\")
    is_share = root.upper().startswith(("\\\\", "UNC\\"))
    return Mount(anchor, "smb") if is_share or api.GetDriveType(root) == _REMOTE_DRIVE else None


def is_in_use(error: OSError, /) -> bool:
    # A rename reports an open target only as "access denied".
    is_rename = error.filename2 is not None
    return error.winerror in _IN_USE or (is_rename and error.winerror == _ACCESS_DENIED)


def read_at(fd: int, size: int, offset: int) -> bytes:
    buffer, count = ctypes.create_string_buffer(size), DWORD()
    position = api.Overlapped(offset=offset)
    try:
        api.ReadFile(msvcrt.get_osfhandle(fd), buffer, size, byref(count), byref(position))
    except OSError as error:
        if error.winerror != _END_OF_FILE:
            raise
    return ctypes.string_at(buffer, count.value)


def write_at(fd: int, data: bytes, offset: int) -> int:
    count, position = DWORD(), api.Overlapped(offset=offset)
    api.WriteFile(msvcrt.get_osfhandle(fd), data, len(data), byref(count), byref(position))
    return count.value


def add_name(temporary: Path, path: Path) -> None:
    rename_file(temporary, path)


def remove_unless_mapped(path: Path) -> None:
    """Do not retry, because a mapping lasts as long as its process. The next host tries again."""
    with suppress(PermissionError):
        path.unlink(missing_ok=True)


def remove_shared(path: Path) -> None:
    """Rename the file first: while a deletion is pending, opening it raises PermissionError."""
    removed = Path(f"{path}.removed")
    with suppress(FileNotFoundError):
        replace_file(path, removed)
        remove_unless_mapped(removed)


def is_junction(entry: os.DirEntry[str], /) -> bool:
    return entry.stat(follow_symlinks=False).st_reparse_tag == stat.IO_REPARSE_TAG_MOUNT_POINT


def disable_read_ahead(_mapping: mmap.mmap, /) -> None:
    """Do nothing, because the gaps of a file that is not marked as sparse are allocated."""


def sync_descriptor(fd: int) -> None:
    os.fsync(fd)


def sync_file(path: Path) -> None:
    fd = open_descriptor(path, os.O_RDWR)  # FlushFileBuffers requires write access
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def sync_folder(_folder: Path, /) -> None:
    """Do nothing, because Windows documents no way to flush a directory."""


def preallocate(_fd: int, _size: int, /) -> bool:
    """Return False, because a compressed folder does not store unwritten blocks."""
    return False


def free_bytes(folder: str | os.PathLike[str]) -> int:
    available = ctypes.c_uint64()
    with api.naming(folder):
        api.GetDiskFreeSpace(os.fspath(folder), byref(available), None, None)
    return available.value


def read_mounts(path: Path, /) -> tuple[Mount, ...] | None:
    """Return the drive of a resolved path."""
    if remote := _remote(path.anchor):
        return (remote,)
    name = ctypes.create_unicode_buffer(_NAME_LENGTH)
    try:
        api.GetVolumeInformation(path.anchor, None, 0, None, None, None, name, _NAME_LENGTH)
    except OSError:
        return None
    return (Mount(path.anchor, name.value),)


def boot_id() -> str | None:
    return None
