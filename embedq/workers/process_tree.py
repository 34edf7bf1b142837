"""Inspect worker processes: find and terminate their subprocesses, and measure memory use.

Workers stay in the application's process group so that terminals and service managers can signal
the whole application. Their subprocesses are therefore found through the process table.
"""

from __future__ import annotations

import math
import os
import resource
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from embedq.support.processes import has_exited

#: Subprocesses get `_EXIT_POLLS * _EXIT_POLL_S` seconds between SIGTERM and SIGKILL.
_EXIT_POLLS: Final = 4
_EXIT_POLL_S: Final = 0.05


class _Process(NamedTuple):
    pid: int
    parent: int
    #: A lower bound, because start times have limited resolution.
    age_s: float


def descendants(roots: Collection[int], max_age_s: float = math.inf) -> set[int]:
    """Return the live descendants of `roots` that started in the last `max_age_s` seconds."""
    children = defaultdict(list)
    for process in _process_table():
        children[process.parent].append(process)
    found = set()
    pending = list(roots)
    while pending:
        for process in children.pop(pending.pop(), ()):
            pending.append(process.pid)
            if process.age_s <= max_age_s:
                found.add(process.pid)
    return found


def send_signal(pids: Iterable[int], number: signal.Signals) -> None:
    """Signal each process, skipping any that has exited or belongs to another user."""
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def kill_trees(roots: Collection[int]) -> None:
    """Kill processes and their descendants, which would be untraceable afterwards."""
    send_signal([*roots, *descendants(roots)], signal.SIGKILL)


def kill_after(pids: set[int], seconds: float) -> None:
    """Kill those of the processes that still run after `seconds`, and their descendants."""
    for _ in range(math.ceil(seconds / _EXIT_POLL_S)):
        time.sleep(_EXIT_POLL_S)
        # A process is forgotten as soon as it exits, because its id can be reused.
        pids = {pid for pid in pids if not has_exited(pid)}
        if not pids:
            return
    kill_trees(pids)


class SubprocessCleanup:
    """Terminates the subprocesses that a cancelled attempt started in this process.

    Older subprocesses are kept: they may be shared by all attempts.
    """

    def __init__(self) -> None:
        self._preexisting = descendants([os.getpid()])
        # Remembered because a process leaves the tree when its parent exits.
        self._terminated: set[int] = set()

    def terminate(self, attempt_age_s: float, notify: Callable[[], object] = bool) -> None:
        """Send SIGTERM to the current attempt's subprocesses, if any, after calling `notify`."""
        found = descendants([os.getpid(), *self._terminated], attempt_age_s) - self._preexisting
        if found:
            notify()
        send_signal(found - self._terminated, signal.SIGTERM)
        self._terminated |= found

    def kill_remaining(self) -> None:
        """Wait briefly for the terminated subprocesses to exit, then send SIGKILL."""
        remaining, self._terminated = self._terminated, set()
        for _ in range(_EXIT_POLLS):
            if not remaining:
                return
            time.sleep(_EXIT_POLL_S)
            remaining &= {process.pid for process in _process_table()}
        kill_trees(remaining)


def _process_table() -> list[_Process]:
    """List all processes except zombies; return an empty list if the table is unreadable."""
    try:
        return list(_read_proc() if sys.platform == "linux" else _read_ps())
    except (OSError, ValueError):
        return []


def _read_proc() -> Iterator[_Process]:
    now = time.clock_gettime(time.CLOCK_BOOTTIME)
    ticks_per_s = os.sysconf("SC_CLK_TCK")
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with suppress(OSError, IndexError):  # The process has exited.
                fields = (entry / "stat").read_bytes().rpartition(b")")[2].split()
                state, parent, start_tick = fields[0], int(fields[1]), int(fields[19])
                if state != b"Z":
                    # One tick for rounding and one for the time since the caller read its clock.
                    yield _Process(int(entry.name), parent, now - (start_tick + 2) / ticks_per_s)


def _read_ps() -> Iterator[_Process]:
    command = ["/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "state=", "-o", "etime="]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as ps:  # noqa: S603
        output = ps.communicate()[0]
    for line in output.splitlines():
        pid, parent, state, elapsed = line.split()
        parts = reversed(elapsed.replace("-", ":").split(":"))  # [[dd-]hh:]mm:ss
        age_s = sum(int(n) * unit for n, unit in zip(parts, (1, 60, 3600, 86400), strict=False))
        if int(pid) != ps.pid and not state.startswith("Z"):
            yield _Process(int(pid), int(parent), age_s - 1)


def resident_bytes(pid: int | None) -> int:
    """Return the resident set size of a process, or 0 if it is unavailable.

    Without /proc, only the current process's peak is available. Linux does not use the peak
    because it includes the parent's memory from before exec.
    """
    if pid is None:
        return 0
    if sys.platform != "linux":
        if pid != os.getpid():
            return 0
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024
    try:
        pages = int(Path(f"/proc/{pid}/statm").read_text("ascii").split()[1])
    except (OSError, IndexError, ValueError):
        return 0
    return pages * os.sysconf("SC_PAGE_SIZE")
