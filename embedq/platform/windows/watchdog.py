"""A job object, whose processes Windows terminates when the application's handle is closed."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Iterable
from contextlib import suppress
from ctypes import byref, c_int64, c_size_t, c_uint64
from ctypes.wintypes import DWORD
from typing import Final

from embedq.platform.windows import api

assert sys.platform == "win32"  # noqa: S101

_EXTENDED_LIMITS: Final = 9
_KILL_ON_CLOSE, _BREAKAWAY_OK = 0x2000, 0x800
#: PROCESS_SET_QUOTA and PROCESS_TERMINATE.
_ASSIGN: Final = 0x100 | 0x1


class _BasicLimits(ctypes.Structure):
    """`JOBOBJECT_BASIC_LIMIT_INFORMATION`."""

    _fields_ = (
        ("times", c_int64 * 2),
        ("flags", DWORD),
        ("working_sets", c_size_t * 2),
        ("processes", DWORD),
        ("affinity", c_size_t),
        ("classes", DWORD * 2),
    )


class _Limits(ctypes.Structure):
    """`JOBOBJECT_EXTENDED_LIMIT_INFORMATION`."""

    _fields_ = (("basic", _BasicLimits), ("io", c_uint64 * 6), ("memory", c_size_t * 4))


class Watchdog:
    """Ends the watched processes and their descendants with the application. Not thread-safe."""

    def __init__(self) -> None:
        self._job: int | None = None
        self._assigned: set[int] = set()

    def watch(self, pids: Iterable[int]) -> None:
        current = set(pids)
        self._assigned &= current
        for pid in current - self._assigned:
            # The child still watches its parent itself, and the next call tries again.
            with suppress(OSError), api.owned(api.OpenProcess(_ASSIGN, False, pid)) as process:
                if self._job is None:
                    self._job = api.CreateJobObject(None, None)
                self._set_flags(_KILL_ON_CLOSE | _BREAKAWAY_OK)
                api.AssignProcessToJob(self._job, process)
                self._assigned.add(pid)

    def close(self) -> None:
        if self._job is not None:
            with api.owned(self._job):
                self._set_flags(_BREAKAWAY_OK)
            self._job, self._assigned = None, set()

    def forked_in_child(self) -> None:
        """Do nothing, because Windows has no fork."""

    def _set_flags(self, flags: int) -> None:
        limits = _Limits(_BasicLimits(flags=flags))
        api.SetJobInformation(self._job, _EXTENDED_LIMITS, byref(limits), ctypes.sizeof(limits))
