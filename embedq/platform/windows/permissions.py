"""Access control lists, presented as the permission bits with the same effect.

Like root on Linux, the system account and the administrators do not count as other users.
"""

from __future__ import annotations

import ctypes
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from ctypes import byref, c_void_p
from ctypes.wintypes import BOOL, BYTE, DWORD, HANDLE, LPWSTR, WORD
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from embedq.platform.types import Access
from embedq.platform.windows import api

assert sys.platform == "win32"  # noqa: S101

CHANGE_OWNER: Final[str] = "takeown"

_ADMINISTRATORS: Final = frozenset({"S-1-5-18", "S-1-5-32-544"})
_OWNER_RIGHTS: Final = "S-1-3-4"

_FILE_OBJECT: Final = 1
_OWNER_INFORMATION, _DACL_INFORMATION, _PROTECTED_DACL = 1, 4, 0x80000000
_TOKEN_QUERY, _TOKEN_USER = 8, 1
#: ACCESS_ALLOWED_ACE_TYPE and ACCESS_ALLOWED_CALLBACK_ACE_TYPE.
_ALLOWING: Final = (0, 9)
_INHERIT_ONLY, _INHERITED = 0x08, 0x10
#: GENERIC_ALL, WRITE_OWNER and WRITE_DAC.
_CONTROL: Final = 0x10000000 | 0x80000 | 0x40000
#: GENERIC_READ and FILE_READ_DATA.
_READ: Final = _CONTROL | 0x80000000 | 0x1
#: GENERIC_WRITE, DELETE, FILE_WRITE_DATA and FILE_APPEND_DATA.
_WRITE: Final = _CONTROL | 0x40000000 | 0x10000 | 0x2 | 0x4
#: With FILE_DELETE_CHILD, a user can remove a private file from a folder.
_DELETE_CHILD: Final = _CONTROL | 0x40
_NAME_LENGTH: Final = 257
_PERSISTENT_ACLS: Final = 8


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("length", DWORD), ("descriptor", c_void_p), ("inherit", BOOL))


class _Acl(ctypes.Structure):
    _fields_ = (("revision", WORD), ("size", WORD), ("count", WORD))


class _Ace(ctypes.Structure):
    _fields_ = (("type", BYTE), ("flags", BYTE), ("size", WORD), ("mask", DWORD), ("sid", DWORD))


class _Account(NamedTuple):
    sid: str
    name: str


class _Grant(NamedTuple):
    name: str
    mask: int
    is_inherited: bool


def _sid_text(sid: int | None) -> str:
    text = LPWSTR()
    api.SidToString(sid, byref(text))
    try:
        return text.value or ""
    finally:
        api.LocalFree(text)


def _account_name(sid: int | None) -> str:
    name, domain = (ctypes.create_unicode_buffer(_NAME_LENGTH) for _ in range(2))
    sizes, kind = (DWORD(_NAME_LENGTH), DWORD(_NAME_LENGTH)), DWORD()
    try:
        api.LookupAccountSid(
            None, sid, name, byref(sizes[0]), domain, byref(sizes[1]), byref(kind)
        )
    except OSError:  # a deleted account, or one of another machine
        return f"*{_sid_text(sid)}"
    return "\\".join(filter(None, (domain.value, name.value)))


@cache
def _user() -> _Account:
    token, information, size = HANDLE(), (c_void_p * 32)(), DWORD()
    api.OpenProcessToken(api.GetCurrentProcess(), _TOKEN_QUERY, byref(token))
    with api.owned(token.value):
        api.GetTokenInformation(
            token, _TOKEN_USER, information, ctypes.sizeof(information), byref(size)
        )
    return _Account(_sid_text(information[0]), _account_name(information[0]))


@cache
def private_attributes(*, is_folder: bool) -> _SecurityAttributes:
    """Return the security attributes of a private file, or of a folder and its future files."""
    sid, inherit = _user().sid, "OICI" if is_folder else ""
    entries = "".join(f"(A;{inherit};FA;;;{each})" for each in (sid, "SY", "BA"))
    descriptor = c_void_p()
    api.ParseSecurityDescriptor(f"O:{sid}D:P{entries}", 1, byref(descriptor), None)
    return _SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False)


def current_user() -> str:
    return _user().name


def user_id() -> str:
    return _user().sid


def access_of(path: Path, found: os.stat_result, /) -> Access:
    owner, acl, descriptor = c_void_p(), c_void_p(), c_void_p()
    wanted = _OWNER_INFORMATION | _DACL_INFORMATION
    outputs = (byref(owner), None, byref(acl), None, byref(descriptor))
    _check(path, api.GetSecurityInfo(str(path), _FILE_OBJECT, wanted, *outputs))
    try:
        return _access(owner.value, acl.value, found.st_mode)
    finally:
        api.LocalFree(descriptor)


def secret_access(path: Path, found: os.stat_result, /) -> Access:
    return access_of(path, found)


def _access(owner: int | None, acl: int | None, file_mode: int) -> Access:
    """Translate an owner and an access control list, which are given by address."""
    sid = _sid_text(owner) if owner else ""
    name = current_user() if sid == user_id() else _account_name(owner) if sid else "?"
    grants = list(_grants_to_others(acl, sid))
    others = tuple(dict.fromkeys(each.name for each in grants))
    return Access(
        owner=name,
        # An elevated process makes the administrators the owner of its files.
        is_own=sid == user_id() or sid in _ADMINISTRATORS,
        is_administrators=sid in _ADMINISTRATORS,
        mode=_mode(file_mode, grants),
        summary=f"access for {', '.join(others) or 'its owner only'}",
        others=others,
        is_inherited=all(each.is_inherited for each in grants if each.mask & _WRITE),
    )


def _grants_to_others(acl: int | None, owner: str) -> Iterator[_Grant]:
    if not acl:  # a file system without access control, such as FAT
        yield _Grant("Everyone", _CONTROL, is_inherited=False)
        return
    for index in range(_Acl.from_address(acl).count):
        pointer = c_void_p()
        api.GetAce(acl, index, byref(pointer))
        entry = _Ace.from_address(pointer.value or 0)
        if entry.type in _ALLOWING and not entry.flags & _INHERIT_ONLY:
            sid = ctypes.addressof(entry) + _Ace.sid.offset
            is_other = _sid_text(sid) not in {owner, user_id(), _OWNER_RIGHTS, *_ADMINISTRATORS}
            if is_other and entry.mask & (_READ | _WRITE | _DELETE_CHILD):
                yield _Grant(_account_name(sid), entry.mask, bool(entry.flags & _INHERITED))


def _mode(file_mode: int, grants: list[_Grant]) -> int:
    is_folder = stat.S_ISDIR(file_mode)
    mode = 0o700 if is_folder else file_mode & 0o600
    if any(each.mask & _READ for each in grants):
        mode |= stat.S_IROTH
    if is_folder and any(each.mask & _DELETE_CHILD for each in grants):
        mode |= stat.S_IWOTH
    elif any(each.mask & _WRITE for each in grants):
        mode |= stat.S_IWOTH | (stat.S_ISVTX if is_folder else 0)
    return mode


def restrict(path: Path) -> None:
    descriptor = private_attributes(is_folder=path.is_dir()).descriptor
    acl, is_present, is_default = c_void_p(), BOOL(), BOOL()
    api.GetDescriptorDacl(descriptor, byref(is_present), byref(acl), byref(is_default))
    changed = _DACL_INFORMATION | _PROTECTED_DACL
    _check(path, api.SetSecurityInfo(str(path), _FILE_OBJECT, changed, None, None, acl, None))


def _check(path: Path, code: int) -> None:
    if code:
        with api.naming(path):
            raise ctypes.WinError(code)


def restore_owner_access(_fd: int, /) -> None:
    """Do nothing, because no umask applies to an access control list."""


def make_private_folder(path: Path) -> None:
    with api.naming(path):
        api.CreateDirectory(str(path), byref(private_attributes(is_folder=True)))


def restrict_command(path: Path, access: Access, _mode: str = "600", /) -> str:
    if not access.mode & stat.S_IWUSR:
        return f'attrib -r "{path}"'
    if not _has_access_control(path):
        return "use a drive whose file system has access control, such as NTFS"
    rights = "(OI)(CI)F" if access.mode & stat.S_IXUSR else "F"
    removed = "".join(f' /remove:g "{name}"' for name in access.others)
    return f'icacls "{path}" /inheritance:r /grant:r "{current_user()}:{rights}"{removed}'


def _has_access_control(path: Path) -> bool:
    flags = DWORD(_PERSISTENT_ACLS)
    with suppress(OSError):
        api.GetVolumeInformation(
            path.absolute().anchor, None, 0, None, None, byref(flags), None, 0
        )
    return bool(flags.value & _PERSISTENT_ACLS)
