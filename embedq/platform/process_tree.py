"""Find and terminate the subprocesses of worker processes.

Workers stay in the application's process group so that terminals and service managers can signal
the whole application. Their subprocesses are therefore found through the process table.
"""

from __future__ import annotations

import math
import os
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from typing import Final

from embedq.platform.processes import has_exited, latest_pid, process_table
from embedq.platform.signals import KILL, send_signal

#: Subprocesses get `_EXIT_POLLS * _EXIT_POLL_S` seconds between SIGTERM and SIGKILL.
_EXIT_POLLS: Final = 4
_EXIT_POLL_S: Final = 0.05
#: Start times are coarse. Within this time of an attempt's start, the order of the ids decides.
_UNCERTAIN_S: Final = 0.1
#: Ids wrap around, so one that is lower than another by more than this is not known to be older.
_MAX_PID_DISTANCE: Final = 10_000


def descendants(
    roots: Collection[int], max_age_s: float = math.inf, after_pid: int = 0
) -> set[int]:
    """Return the live descendants of `roots` that started in the last `max_age_s` seconds.

    `after_pid` is the result of `latest_pid` at the beginning of that time.
    """
    children = defaultdict(list)
    for process in process_table():
        children[process.parent].append(process)
    found = set()
    pending = list(roots)
    while pending:
        for process in children.pop(pending.pop(), ()):
            pending.append(process.pid)
            is_uncertain = process.age_s > max_age_s - _UNCERTAIN_S
            is_older = is_uncertain and 0 <= after_pid - process.pid < _MAX_PID_DISTANCE
            if process.age_s <= max_age_s and not is_older:
                found.add(process.pid)
    return found


def kill_trees(roots: Collection[int]) -> None:
    """Kill processes and their descendants, which would be untraceable afterwards."""
    send_signal([*roots, *descendants(roots)], KILL)


def kill_after(pids: set[int], seconds: float) -> None:
    """Kill those of the processes that still run after `seconds`, and their descendants."""
    for _ in range(math.ceil(seconds / _EXIT_POLL_S)):
        time.sleep(_EXIT_POLL_S)
        # A process is forgotten as soon as it exits, because its id can be reused.
        pids = {pid for pid in pids if not has_exited(pid)}
        if not pids:
            return
    kill_trees(pids)


def still_running(ages_s: Mapping[int, float]) -> set[int]:
    """Select the live processes, given an earlier age of each. A younger one has reused the id."""
    return {each.pid for each in process_table() if each.age_s >= ages_s.get(each.pid, math.inf)}


def terminate_trees(roots: set[int]) -> None:
    """Send SIGTERM and then SIGKILL to processes and their descendants."""
    if roots:
        pids = roots | descendants(roots)
        send_signal(pids, signal.SIGTERM)
        kill_after(pids, _EXIT_POLLS * _EXIT_POLL_S)


class SubprocessCleanup:
    """Terminates the subprocesses that a cancelled attempt started in this process.

    Older subprocesses are kept: they may be shared by all attempts.
    """

    def __init__(self) -> None:
        self._preexisting = descendants([os.getpid()])
        # Remembered because a process leaves the tree when its parent exits.
        self._terminated: set[int] = set()
        self._pid_before_attempt = 0

    def begin_attempt(self) -> None:
        """Record which subprocesses belong to earlier attempts."""
        self._pid_before_attempt = latest_pid()

    def preexisting_ages(self) -> dict[int, float]:
        """Return the remaining subprocesses that precede all attempts, for `still_running`."""
        pids = self._preexisting & descendants([os.getpid()])
        return {each.pid: each.age_s for each in process_table() if each.pid in pids}

    @property
    def has_terminated(self) -> bool:
        """Whether `terminate` has found a subprocess since the last `kill_remaining`."""
        return bool(self._terminated)

    def terminate(self, attempt_age_s: float, notify: Callable[[], object] = bool) -> None:
        """Send SIGTERM to the current attempt's subprocesses, if any, after calling `notify`."""
        roots = [os.getpid(), *self._terminated]
        found = descendants(roots, attempt_age_s, self._pid_before_attempt) - self._preexisting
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
            remaining &= {process.pid for process in process_table()}
        kill_trees(remaining)
