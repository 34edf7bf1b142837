"""Validate the database path, create the file, and sync files and directories.

This module never opens an existing database, because closing any descriptor of a file drops the
process's POSIX locks on it, including SQLite's. stat and chmod by path are safe.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from embedq import platform
from embedq.errors import (
    InsecurePermissions,
    InvalidOption,
    NetworkFilesystem,
    StorageError,
    StoreFailed,
    StoreFull,
    UnsupportedPlatform,
)
from embedq.platform.files import (
    is_in_use,
    length_problem,
    name_problem,
    network_drive,
    open_descriptor,
    read_mounts,
    sync_folder,
)
from embedq.platform.permissions import (
    CHANGE_OWNER,
    access_of,
    current_user,
    restore_owner_access,
    restrict,
    restrict_command,
)
from embedq.platform.retry import retry_until_released
from embedq.platform.types import Access, Mount

PRIVATE_MODE: Final = 0o600
IN_USE_HINT: Final = (
    "close the programs that have the file open, because Windows cannot delete or replace it "
    "until then, and check that it is not read-only"
)
_LOCK: Final = ".lock"
_BALLAST: Final = ".ballast"
_CRASH_LOG: Final = ".fatal"
_WAL_SUFFIXES: Final = ("-wal", "-shm")
AUXILIARY_SUFFIXES: Final = ("-journal", *_WAL_SUFFIXES, _LOCK, _BALLAST, _CRASH_LOG)
#: The folder with the sockets, and with the outcomes of jobs that are not committed yet.
RUNTIME_SUFFIX: Final = ".ipc"
_LONGEST_SUFFIX: Final = max(map(len, AUXILIARY_SUFFIXES))
#: The length of ".ipc/<session>.results.removed", which is the longest path beside a database.
_LONGEST_RUNTIME_SUFFIX: Final = 53
_NAME_MAX: Final = 255
# SQLite rejects longer paths with only "unable to open database file". The limit includes the
# journal suffix (in 3.40.1, a path of 504 bytes opens and one of 505 does not).
_PATH_MAX: Final = 512

# File systems shared between kernels, where locks are unreliable and the -shm file is not
# coherent. Unknown types are accepted, because most new file systems are local.
_NETWORK: Final = frozenset(
    """
    9p acfs afs beegfs ceph cifs coda davfs drvfs fhgfs gfs gfs2 glusterfs gpfs lustre ncpfs nfs
    nfs3 nfs4 ocfs2 orangefs osxfs panfs prl_fs pvfs2 smb smb2 smb3 smbfs vboxsf vmhgfs webdav
    afpfs ceph-fuse curlftpfs davfs2 gcsfuse geesefs goofys grpcfuse gvfsd-fuse hdfs
    fuse_dfs juicefs lizardfs mfs moosefs mount-s3 mountpoint-s3 rclone s3fs seaweedfs sshfs
    vmhgfs-fuse
    """.split()
)


class DatabaseFiles(msgspec.Struct, frozen=True):
    """A validated database file and the paths of its auxiliary files.

    `path` has its symbolic links resolved. `created` is true if `prepare` created the file.
    `filesystem` is None on systems without a mount table.
    """

    path: Path
    device: int
    inode: int
    created: bool
    filesystem: str | None

    @property
    def lock_path(self) -> Path:
        """The lock file that the host holds."""
        return _sibling(self.path, _LOCK)

    @property
    def ballast_path(self) -> Path:
        """The file that reserves disk space for acks."""
        return _sibling(self.path, _BALLAST)

    @property
    def crash_log_path(self) -> Path:
        """The file that receives faulthandler output."""
        return _sibling(self.path, _CRASH_LOG)


def prepare(
    path: str | os.PathLike[str], *, mounts: Iterable[Mount] | None = None
) -> DatabaseFiles:
    """Validate a database path, create an empty file if needed, and make it private.

    Args:
        path: The database path.
        mounts: Overrides the system's mount table.

    Raises:
        UnsupportedPlatform: The system has no file locks.
        InvalidOption: The path cannot be used for a database.
        NetworkFilesystem: The path is on a network file system.
        InsecurePermissions: Other users could write or replace the file.
        StoreFull, StoreFailed: A system call failed.
    """
    check_platform()
    real = _resolve(path)
    try:
        folder = _stat(real.parent)
        if folder is None:
            raise _invalid_path(
                real, f"its folder {real.parent} does not exist", "create the folder first"
            )
        if not stat.S_ISDIR(folder.st_mode):
            raise _invalid_path(real, f"{real.parent} is not a folder", "correct the path")
        # Read the mount table after the stat call, which triggers any automount.
        filesystem = _check_mount(real, read_mounts(real) if mounts is None else mounts)
        _check_folder(real, folder)
        found, created = _find_or_create(real)
        for suffix in AUXILIARY_SUFFIXES:
            # Windows denies access to a file whose deletion is pending.
            check = partial(_check_auxiliary_file, _sibling(real, suffix))
            retry_until_released(check, lambda error: isinstance(error, PermissionError))
    except OSError as error:
        raise translate_os_error(real, "prepare the file", error) from error
    return DatabaseFiles(real, found.st_dev, found.st_ino, created, filesystem)


def _check_auxiliary_file(path: Path) -> None:
    with suppress(FileNotFoundError):  # a host that is closing has just removed it
        _check_file(path, _stat(path, follow=False))


def check_name(path: str | os.PathLike[str], role: str, argument: str) -> None:
    """Raise InvalidOption if the system cannot store a file there. `role` describes the file."""
    text = os.fspath(path)
    if problem := name_problem(text):
        hint = "choose another name"
        if not text.isprintable():
            hint = "in Python, write the path with forward slashes or as a raw string"
        elif text != text.strip(' "'):
            hint = 'remove the quotes and spaces around it; in cmd.exe, write set "NAME=value"'
        raise InvalidOption(f"{role} {text!r}: {problem}", hint=hint, argument=argument)
    if remedy := length_problem(text, _LONGEST_RUNTIME_SUFFIX):
        raise InvalidOption(f"{role} {text!r}: it is too long", hint=remedy, argument=argument)


def check_drive(path: str | os.PathLike[str]) -> None:
    """Raise NetworkFilesystem for a network drive or share, without accessing it."""
    if drive := network_drive(os.fspath(path)):
        raise _on_network(path, drive)


def filesystem_of(path: str | os.PathLike[str]) -> str | None:
    """Return the file system type of a path, or None if there is no mount table.

    Raises InvalidOption or NetworkFilesystem like `prepare`.
    """
    real = _resolve(path)
    return _check_mount(real, read_mounts(real))


def wal_file_ids(files: DatabaseFiles) -> dict[Path, tuple[int, int]]:
    """Return the (device, inode) of the -wal and -shm files. Raises StoreFailed on OS errors."""
    found = {}
    for suffix in _WAL_SUFFIXES:
        path = _sibling(files.path, suffix)
        identity = _identity(path)
        if identity is not None:
            found[path] = identity
    return found


def check_files_unchanged(
    files: DatabaseFiles, log: Mapping[Path, tuple[int, int]] | None = None
) -> None:
    """Raise StoreFailed if the database or a file in `log` was deleted, moved or replaced.

    SQLite would keep writing to an unlinked file without an error, and lose that data at exit.
    """
    path = files.path
    _check_same(path, (files.device, files.inode), f"database {path}: the file")
    for sibling, identity in (log or {}).items():
        _check_same(sibling, identity, f"database {path}: its file {sibling.name}")


def _check_same(path: Path, identity: tuple[int, int], subject: str) -> None:
    now = _identity(path)
    if now == identity:
        return
    change = "was deleted or moved" if now is None else "was replaced by another file"
    raise StoreFailed(
        f"{subject} {change} while it was in use",
        hint="restore the original file together with its -wal file and .ipc folder, then restart",
    )


def _identity(path: Path) -> tuple[int, int] | None:
    try:
        found = _stat(path, follow=False)
    except OSError as error:
        raise translate_os_error(path, "stat the file", error) from error
    return None if found is None else (found.st_dev, found.st_ino)


def check_platform() -> None:
    """Raise UnsupportedPlatform if the system lacks file locks."""
    if not platform.is_supported():
        raise UnsupportedPlatform(
            f"platform {platform.name()!r} is not supported: embedq requires file locks"
        )


def filesystem_warning(filesystem: str | None) -> str | None:
    """Return a warning if a file system type is accepted but not known to be safe."""
    if filesystem not in {"virtiofs", "fuse.virtiofs", "fakeowner"}:
        return None
    return (
        f"{filesystem} shares a directory with a virtual machine (such as a Docker Desktop bind "
        "mount), where SQLite WAL corruption has been reported; use a named volume or a local disk"
    )


def translate_os_error(path: Path, action: str, error: OSError) -> StorageError:
    """Convert an OSError raised while trying `action` to a StorageError."""
    text = f"database {path}: cannot {action}: {error.strerror or error}"
    if error.errno in {errno.ENOSPC, errno.EDQUOT}:
        return StoreFull(text)
    if is_in_use(error):
        return StoreFailed(text, hint=IN_USE_HINT)
    if error.errno in {errno.EACCES, errno.EPERM, errno.EROFS}:
        user = current_user()
        return StoreFailed(text, hint=f"give user {user} write access to the file and its folder")
    return StoreFailed(text)


def _sibling(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)


def _invalid_path(path: object, reason: str, hint: str) -> InvalidOption:
    return InvalidOption(f"database path {str(path)!r}: {reason}", hint=hint, argument="path")


def _resolve(path: str | os.PathLike[str]) -> Path:
    try:
        text = os.fsdecode(path)
    except TypeError:
        raise _invalid_path(
            path, "it is not a path", 'pass a str or a Path: "var/shop.db"'
        ) from None
    if not text:
        raise _invalid_path(text, "it is empty", 'pass a file path such as "var/shop.db"')
    if "\0" in text:
        raise _invalid_path(text, "it contains a NUL character", "correct the path")
    if text.startswith(":memory:"):
        raise _invalid_path(text, "a durable queue needs a file", "pass a file path")
    if text.startswith("file:"):
        raise _invalid_path(text, "SQLite URIs are not supported", "pass the plain path")
    if text.endswith((os.sep, "/")):
        raise _invalid_path(text, "it names a folder", "add a file name")
    check_name(text, "database path", "path")
    check_drive(text)
    real = Path(os.path.realpath(text))
    name = os.fsencode(real.name)
    too_long = len(name) + _LONGEST_SUFFIX > _NAME_MAX
    if too_long or len(os.fsencode(real)) + _LONGEST_SUFFIX > _PATH_MAX:
        raise _invalid_path(real, "it is too long for SQLite", "choose a shorter path")
    if real.name.endswith(AUXILIARY_SUFFIXES):
        raise _invalid_path(
            real, "its suffix is reserved for auxiliary files", "choose another name"
        )
    return real


def _stat(path: Path, *, follow: bool = True) -> os.stat_result | None:
    try:
        return path.stat(follow_symlinks=follow)
    except (FileNotFoundError, NotADirectoryError):
        return None


def _check_mount(path: Path, mounts: Iterable[Mount] | None) -> str | None:
    if mounts is None:
        return None
    best: Mount | None = None
    for mount in mounts:
        # ">=": the last of several mounts at the same point is the visible one.
        if _contains(mount.point, str(path)) and (
            best is None or len(mount.point) >= len(best.point)
        ):
            best = mount
    if best is None:
        return None
    if _is_network(best):
        raise _on_network(path, best)
    if best.point == str(path):
        # Another container that mounts only this file would not share the lock file or the WAL.
        raise _invalid_path(path, "the file itself is a mount point", "mount its folder instead")
    return best.filesystem


def _on_network(path: object, mount: Mount) -> NetworkFilesystem:
    return NetworkFilesystem(
        f"database {path} is on {mount.filesystem}, mounted at {mount.point}: network file "
        "systems do not provide reliable locks",
        filesystem=mount.filesystem,
        mount=mount.point,
    )


def _contains(point: str, path: str) -> bool:
    return path == point or path.startswith(point.rstrip(os.sep) + os.sep)


def _is_network(mount: Mount) -> bool:
    kind = mount.filesystem.lower()
    if kind == "9p" and mount.point == "/":
        # A 9p root belongs to one sandboxed container. Other 9p mounts, such as Windows drives in
        # WSL, are shared with programs that do not see these locks.
        return False
    return kind.removeprefix("fuse.") in _NETWORK


def _check_folder(path: Path, found: os.stat_result) -> None:
    folder = path.parent
    access = access_of(folder, found)
    if access.mode & stat.S_IWOTH and not access.mode & stat.S_ISVTX:
        raise InsecurePermissions(
            f"folder {folder} is world-writable, so any user could replace the database",
            hint=world_writable_hint(path, access),
        )


def world_writable_hint(path: Path, folder: Access) -> str:
    """Return the remedies for a database in a world-writable folder, such as an `emptyDir`."""
    target = path.parent / "embedq" / path.name
    hint = f"put the database in a private subfolder, such as {target}"
    if os.path.lexists(path):
        others = ", ".join(path.name + each for each in (*AUXILIARY_SUFFIXES, RUNTIME_SUFFIX))
        hint += (
            f" (stop the application, create the folder with mode 0700, and move {path.name} "
            f"there together with those of {others} that exist)"
        )
    if folder.is_own:
        hint += f", or change the permissions: {restrict_command(path.parent, folder, 'o-w')}"
    return hint


def _find_or_create(path: Path) -> tuple[os.stat_result, bool]:
    found = _stat(path, follow=False)
    if found is not None:
        _check_file(path, found)
        return found, False
    try:
        # O_EXCL refuses symbolic links and existing files. SQLite copies this file's mode to the
        # -wal and -shm files.
        fd = open_descriptor(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, PRIVATE_MODE)
    except FileExistsError:
        # Another process created it first.
        found = path.stat(follow_symlinks=False)
        _check_file(path, found)
        return found, False
    try:
        restore_owner_access(fd)
        found = os.fstat(fd)
    finally:
        os.close(fd)  # safe: SQLite has not opened the new file yet
    sync_folder(path.parent)
    return found, True


def _check_file(path: Path, found: os.stat_result | None) -> None:
    """Reject a file that other users own or can write, and remove their remaining access.

    Write access that results from the folder is removed too, because the folder already lets
    those users delete the database.
    """
    if found is None:
        return
    if not stat.S_ISREG(found.st_mode):
        kind = "a folder" if stat.S_ISDIR(found.st_mode) else "not a regular file"
        raise _invalid_path(path, f"it is {kind}", "choose the path of a regular file")
    access = access_of(path, found)
    if not access.is_own:
        raise InsecurePermissions(
            f"file {path} belongs to user {access.owner}, this process is user {current_user()}",
            hint=f"run as user {access.owner}, or {CHANGE_OWNER} the database and its auxiliary "
            "files",
        )
    if access.mode & (stat.S_IWGRP | stat.S_IWOTH) and not access.is_inherited:
        raise InsecurePermissions(
            f"file {path} has {access.summary}: other users can write it",
            hint=restrict_command(path, access),
        )
    if not access.mode & stat.S_IWUSR:
        # A read-only mode is probably deliberate, so do not override it.
        raise StoreFailed(
            f"file {path} has {access.summary}: it is read-only",
            hint=restrict_command(path, access),
        )
    if access.mode != PRIVATE_MODE:
        restrict(path)


def create_private(path: Path, *, exist_ok: bool = False) -> None:
    """Create an empty file that only its owner can use. Raises OSError."""
    flags = os.O_RDWR | os.O_CREAT | (0 if exist_ok else os.O_EXCL)
    fd = open_descriptor(path, flags, PRIVATE_MODE)
    try:
        restore_owner_access(fd)
    finally:
        os.close(fd)


def is_same_file(path: Path, fd: int) -> bool:
    """Return whether `path`, without following links, refers to the open file `fd`."""
    try:
        return os.path.samestat(path.stat(follow_symlinks=False), os.fstat(fd))
    except FileNotFoundError:
        return False
