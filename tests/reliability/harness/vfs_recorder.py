"""Record SQLite's file operations without strace, by wrapping the methods of its default VFS.

The wrappers stay installed, so `Recorder` is only for a process that exits after its workload. The
recorder does not see the system calls themselves, or files that are written without SQLite.
"""

from __future__ import annotations

import _sqlite3
import ctypes
import os
import pickle
from collections.abc import Callable, Iterator
from ctypes import CFUNCTYPE, POINTER, c_char_p, c_int, c_int64, c_void_p
from itertools import count
from pathlib import Path

_OPEN_CREATE = 0x4
_OPEN_JOURNAL_OR_WAL = 0x800 | 0x80000

_Write = CFUNCTYPE(c_int, c_void_p, c_void_p, c_int, c_int64)
_Truncate = CFUNCTYPE(c_int, c_void_p, c_int64)
_Sync = CFUNCTYPE(c_int, c_void_p, c_int)
# SQLite stores URI parameters behind the file name, so `xOpen` must pass on the same pointer.
_Open = CFUNCTYPE(c_int, c_void_p, c_void_p, c_void_p, c_int, c_void_p)
_Delete = CFUNCTYPE(c_int, c_void_p, c_char_p, c_int)


class _Methods(ctypes.Structure):
    """Version 3 of `sqlite3_io_methods`."""

    _fields_ = (
        ("version", c_int),
        ("before", c_void_p * 2),
        ("write", _Write),
        ("truncate", _Truncate),
        ("sync", _Sync),
        ("after", c_void_p * 13),
    )


class _Vfs(ctypes.Structure):
    """The first members of `sqlite3_vfs`."""

    _fields_ = (
        ("integers", c_int * 3),
        ("pointers", c_void_p * 3),
        ("open", _Open),
        ("delete", _Delete),
    )


def default_vfs() -> _Vfs | None:
    """Return the VFS that `sqlite3` uses, or None if the interpreter hides SQLite's symbols."""
    find = getattr(ctypes.CDLL(getattr(_sqlite3, "__file__", None)), "sqlite3_vfs_find", None)
    if find is None:
        return None
    find.restype = POINTER(_Vfs)
    return find(None).contents


#: Keeps the callbacks and method tables that SQLite points to alive.
_installed: list[object] = []


class Recorder:
    """Appends each successful file operation of this process to the file `trace`."""

    def __init__(self, trace: str) -> None:
        vfs = default_vfs()
        assert vfs is not None
        self._real = _Vfs.from_buffer_copy(vfs)
        self._output = os.open(trace, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._ticks = count(1)
        vfs.open, vfs.delete = _Open(self._open), _Delete(self._delete)
        _installed.append(vfs)

    def log(self, event: object) -> None:
        """Append an event of the workload."""
        self._record(lambda: 0, "logged", event)

    def _record(self, call: Callable[[], int], kind: str, *fields: object) -> int:
        begin = next(self._ticks)
        if not (error := call()):
            os.write(self._output, pickle.dumps((kind, begin, next(self._ticks), *fields)))
        return error

    def _record_directory_sync(self, path: str) -> None:
        self._record(lambda: 0, "sync", str(Path(path).parent))

    def _delete(self, vfs: int, name: bytes, sync_directory: int) -> int:
        path = os.fsdecode(name)
        error = self._record(lambda: self._real.delete(vfs, name, sync_directory), "unlink", path)
        if sync_directory and not error:
            self._record_directory_sync(path)
        return error

    def _open(self, vfs: int, name: int | None, file: int, flags: int, out_flags: int) -> int:
        error = self._real.open(vfs, name, file, flags, out_flags)
        if name and not error:
            table = c_void_p.from_address(file)
            path = os.fsdecode(ctypes.string_at(name))
            methods = self._wrap(_Methods.from_address(table.value), path, flags)
            _installed.append(methods)
            table.value = ctypes.addressof(methods)
        return error

    def _wrap(self, real: _Methods, path: str, open_flags: int) -> _Methods:
        # The first sync of a journal or WAL includes its directory.
        sync_directory = open_flags & _OPEN_CREATE and open_flags & _OPEN_JOURNAL_OR_WAL

        def write(file: int, data: int, size: int, offset: int) -> int:
            fields = (path, offset, ctypes.string_at(data, size))
            return self._record(lambda: real.write(file, data, size, offset), "write", *fields)

        def truncate(file: int, size: int) -> int:
            return self._record(lambda: real.truncate(file, size), "truncate", path, size)

        def sync(file: int, flags: int) -> int:
            nonlocal sync_directory
            error = self._record(lambda: real.sync(file, flags), "sync", path)
            if sync_directory and not error:
                sync_directory = False
                self._record_directory_sync(path)
            return error

        methods = _Methods.from_buffer_copy(real)
        methods.write = _Write(write)
        methods.truncate = _Truncate(truncate)
        methods.sync = _Sync(sync)
        return methods


def operations(trace: Path) -> Iterator[tuple[object, ...]]:
    """Yield (kind, begin, end, *fields) for each operation in a trace."""
    with trace.open("rb") as file:
        while file.peek(1):
            yield pickle.load(file)
