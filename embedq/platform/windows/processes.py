"""Processes on Windows."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from ctypes import byref, c_size_t, c_uint64
from ctypes.wintypes import DWORD, LONG, WCHAR
from pathlib import Path
from typing import Any, Final

from embedq.platform.signals import CANCEL, KILL
from embedq.platform.types import ProcessEntry
from embedq.platform.windows import api

assert sys.platform == "win32"  # noqa: S101

#: CREATE_NEW_PROCESS_GROUP disables Ctrl-C. With a console of its own, the output would be lost.
DETACHED: Final[Mapping[str, Any]] = {"creationflags": 0x200}

_SYNCHRONIZE, _QUERY = 0x100000, 0x1000
_SNAPSHOT_PROCESSES: Final = 2
_TICKS_PER_S: Final = 10_000_000
#: Twice the resolution of the system time.
_TIME_ERROR_S: Final = 0.032
#: The exit codes that correspond to a signal. `send_signal` uses the negated signal number.
_SIGNALS: Final = {
    **{(1 << 32) - number: number for number in (KILL, signal.SIGTERM, CANCEL)},
    0xC0000005: signal.SIGSEGV,  # STATUS_ACCESS_VIOLATION
    0xC00000FD: signal.SIGSEGV,  # STATUS_STACK_OVERFLOW
    0xC000001D: signal.SIGILL,  # STATUS_ILLEGAL_INSTRUCTION
    0xC0000094: signal.SIGFPE,  # STATUS_INTEGER_DIVIDE_BY_ZERO
    0xC0000409: signal.SIGABRT,  # STATUS_STACK_BUFFER_OVERRUN, which abort() uses
    0xC000013A: signal.SIGINT,  # STATUS_CONTROL_C_EXIT
}


class _Entry(ctypes.Structure):
    """`PROCESSENTRY32W`."""

    _fields_ = (
        ("size", DWORD),
        ("usage", DWORD),
        ("pid", DWORD),
        ("heap", c_size_t),
        ("module", DWORD),
        ("threads", DWORD),
        ("parent", DWORD),
        ("priority", LONG),
        ("flags", DWORD),
        ("file", WCHAR * 260),
    )


class _Memory(ctypes.Structure):
    """`PROCESS_MEMORY_COUNTERS`."""

    _fields_ = (
        ("size", DWORD),
        ("page_faults", DWORD),
        ("peak_working_set", c_size_t),
        ("working_set", c_size_t),
        ("others", c_size_t * 6),
    )


def host_name() -> str:
    import socket  # noqa: PLC0415  # slow to import

    return socket.gethostname()


def usable_cores() -> int:
    return os.cpu_count() or 1


def register_at_fork(**_hooks: Callable[[], object]) -> None:
    """Do nothing."""


def python_command(executable: str) -> tuple[str, dict[str, str]]:
    """Bypass the launcher of a virtual environment, as `multiprocessing` does."""
    base: str = getattr(sys, "_base_executable", executable)
    if executable != sys.executable or base == executable:
        return executable, {}
    return base, {"__PYVENV_LAUNCHER__": executable}


def exit_status(code: int) -> int:
    return -_SIGNALS[code] if code in _SIGNALS else code


def has_parent_exited(parent: int) -> bool:
    return has_exited(parent)


def process_exists(pid: int) -> bool:
    try:
        with api.owned(api.OpenProcess(_SYNCHRONIZE, False, pid)) as process:
            return bool(api.WaitForObject(process, 0))
    except PermissionError:
        return True
    except OSError:
        return False


def has_exited(pid: int) -> bool:
    return not process_exists(pid)


def is_suspended(_pid: int, /) -> bool:
    return False


def inner_pid(pid: int) -> int:
    return pid


def watch_process(_pid: int, /) -> int | None:
    return None


def has_ended(pidfd: int) -> bool:
    raise ValueError(f"{pidfd} was not returned by watch_process")


def latest_pid() -> int:
    return 0


def process_table() -> list[ProcessEntry]:
    now = c_uint64()
    api.GetSystemTime(byref(now))  # first, because the caller compares ages with its own clock
    try:
        parents = dict(_parents())
    except OSError:
        return []
    started = {pid: ticks for pid in parents if (ticks := _start_time(pid))}
    return [
        ProcessEntry(
            pid,
            # A process keeps the id of a parent that has exited, and a newer process can reuse it.
            parents[pid] if started.get(parents[pid], ticks + 1) <= ticks else 0,
            (now.value - ticks) / _TICKS_PER_S - _TIME_ERROR_S,
        )
        for pid, ticks in started.items()
    ]


def _parents() -> Iterator[tuple[int, int]]:
    entry = _Entry(ctypes.sizeof(_Entry))
    with api.owned(api.CreateSnapshot(_SNAPSHOT_PROCESSES, 0)) as snapshot:
        has_more = api.ProcessFirst(snapshot, byref(entry))
        while has_more:
            yield entry.pid, entry.parent
            has_more = api.ProcessNext(snapshot, byref(entry))


def _start_time(pid: int) -> int:
    """Return the creation time of a running process, or 0 if it is unavailable."""
    times = [c_uint64() for _ in range(4)]
    access = _QUERY | _SYNCHRONIZE
    with suppress(OSError), api.owned(api.OpenProcess(access, False, pid)) as process:
        if api.WaitForObject(process, 0):  # An open handle keeps an exited process accessible.
            api.GetProcessTimes(process, *map(byref, times))
    return times[0].value


def resident_bytes(pid: int | None) -> int:
    memory = _Memory(ctypes.sizeof(_Memory))
    if pid is not None:
        with suppress(OSError), api.owned(api.OpenProcess(_QUERY, False, pid)) as process:
            api.GetProcessMemoryInfo(process, byref(memory), memory.size)
    return int(memory.working_set)


def valid_working_directory(_fallbacks: Sequence[Path], /) -> AbstractContextManager[None]:
    """Do nothing, because a working directory cannot be deleted."""
    return nullcontext()


def rewrite_title(_change: Callable[[str], str], /) -> None:
    """Do nothing, because Windows documents no way to change a command line."""
