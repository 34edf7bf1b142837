"""Owners and permission bits on Linux and macOS."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from embedq.platform.types import Access

assert sys.platform != "win32"  # noqa: S101

#: The command that changes the owner of a file.
CHANGE_OWNER: Final[str] = "chown"

#: The bits that the kubelet adds to each folder of a volume for `fsGroup`.
_GROUP_VOLUME: Final = stat.S_ISGID | stat.S_IRWXG
_PASSWD: Final = Path("/etc/passwd")
_GROUP: Final = Path("/etc/group")
_FIELDS: Final = 4


def current_user() -> str:
    """Return the user whose permissions this process has, for messages."""
    return str(os.geteuid())


def user_id() -> str:
    """Return an id of the user who started this process, which is valid in a file name."""
    return str(os.getuid())


def access_of(path: Path, found: os.stat_result, /) -> Access:
    """Return the owner and the permissions of a file, given its status."""
    mode, owner = stat.S_IMODE(found.st_mode), found.st_uid
    access = Access(str(owner), owner == os.geteuid(), owner == 0, mode, f"mode {mode:04o}")
    if mode & (stat.S_IWGRP | stat.S_IWOTH) == stat.S_IWGRP:
        return access._replace(is_inherited=_is_in_group_volume(path, found))
    return access


def _is_in_group_volume(path: Path, found: os.stat_result) -> bool:
    """Return whether a folder, or that of a file, is assigned to its group and this process's."""
    folder = found if stat.S_ISDIR(found.st_mode) else path.resolve().parent.stat()
    return (
        folder.st_mode & _GROUP_VOLUME == _GROUP_VOLUME
        and folder.st_gid == found.st_gid
        and _is_member(found.st_gid)
    )


def _is_member(group: int) -> bool:
    return group == os.getegid() or group in os.getgroups()


def _has_other_members(group: int) -> bool:
    """Return whether an account other than this one and the superuser may belong to a group.

    Only the local files are searched, because listing a directory service can take minutes. If
    the group or this user comes from such a service, the group counts as shared.
    """
    import grp  # noqa: PLC0415  # rarely needed
    import pwd  # noqa: PLC0415

    user, accounts = os.geteuid(), _read_entries(_PASSWD)
    groups = [each for each in _read_entries(_GROUP) if each[2] == str(group)]
    is_local_user = any(each[2] == str(user) for each in accounts)
    if (not groups and _exists(grp.getgrgid, group)) or (
        not is_local_user and _exists(pwd.getpwuid, user)
    ):
        return True
    members = {name for name, _, _, primary in accounts if primary == str(group)}
    members.update(name for each in groups for name in each[3].split(",") if name)
    return bool(members - {name for name, _, uid, _ in accounts if uid in {"0", str(user)}})


def _read_entries(path: Path) -> list[list[str]]:
    """Return the first four fields of each entry in a file of accounts or groups."""
    try:
        lines = os.fsdecode(path.read_bytes()).splitlines()
    except OSError:
        return []
    entries = (line.strip().split(":")[:_FIELDS] for line in lines if not line.startswith("#"))
    return [each for each in entries if len(each) == _FIELDS]


def _exists(look_up: Callable[[int], object], number: int) -> bool:
    try:
        look_up(number)
    except KeyError:
        return False
    return True


def secret_access(path: Path, found: os.stat_result, /) -> Access:
    """Like `access_of` for credentials, but omit the mode bits that a container runtime sets.

    On a read-only mount, the superuser may share a file with a group of this process, and its
    folder may be sticky and writable. In a group's volume, the group's access is omitted if the
    group has no other accounts, and it is removed from the files of this user. Other processes may
    be able to add files to either folder, so the caller must check the owner of each file.
    """
    access = access_of(path, found)
    is_folder, omitted = stat.S_ISDIR(found.st_mode), 0
    if access.is_administrators and os.statvfs(path).f_flag & os.ST_RDONLY:
        access = access._replace(is_mounted_secret=True)
        if is_folder and access.mode & stat.S_ISVTX:
            omitted = stat.S_IWGRP | stat.S_IWOTH
        elif _is_member(found.st_gid):
            omitted = stat.S_IRGRP
    elif (
        access.is_inherited
        and (access.is_own or access.is_administrators)
        and not _has_other_members(found.st_gid)
    ):
        omitted = stat.S_IRWXG
        if access.is_own and not is_folder:
            with suppress(OSError):  # the volume may be read-only in this container
                path.chmod(access.mode & ~omitted)
    return access._replace(mode=access.mode & ~omitted)


def restrict(path: Path) -> None:
    """Make an existing file or folder accessible only to its owner."""
    path.chmod(0o700 if path.is_dir() else 0o600)


def restore_owner_access(fd: int) -> None:
    """Give the owner of a new private file the permissions that the umask may have cleared."""
    os.fchmod(fd, 0o600)


def make_private_folder(path: Path) -> None:
    """Create a folder that only its owner can use. Raises FileExistsError if it exists."""
    path.mkdir(0o700)


def restrict_command(path: Path, _access: Access, mode: str = "600", /) -> str:
    """Return the command that changes the permissions of a file. `mode` is that of chmod."""
    return f"chmod {mode} {path}"
