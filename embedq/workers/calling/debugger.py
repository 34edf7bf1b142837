"""Measures the time that this process is stopped in a debugger. Only `embedq dev` uses it.

The whole process counts as stopped, because other handlers can wait for the stopped thread, as the
tasks of its event loop do. Sampling the stacks leaves the hooks of debuggers unchanged.
"""

from __future__ import annotations

import time
from typing import Final

from embedq.clock import SystemClock
from embedq.support.frames import innermost_frames, walk
from embedq.support.imports import imported_module
from embedq.workers.calling.invocation import Invocation
from embedq.workers.supervision import supervised_thread

_SAMPLE_S: Final = 0.05
#: The modules and functions in which a thread waits for the developer. pdb, ipdb and pudb use
#: `bdb`, except after an exception. debugpy and PyCharm use `pydevd`.
_PROMPTS: Final = frozenset(
    {("bdb", "trace_dispatch"), ("pdb", "interaction"), ("pydevd", "do_wait_suspend")}
)


class DebuggerClock:
    """A clock that advances only while a thread is in a debugger. Thread-safe and signal-safe."""

    def __init__(self) -> None:
        #: The total, and the monotonic time of its sample. One assignment replaces both.
        self._state = (0.0, SystemClock.monotonic())

    def seconds(self) -> float:
        """Take a sample, and return the total."""
        total, sampled_at = self._state
        now = SystemClock.monotonic()
        if _is_in_debugger():
            total += now - sampled_at
        self._state = (total, now)
        return total

    def run(self) -> None:
        """Take samples until the process exits."""
        while True:
            time.sleep(_SAMPLE_S)
            self.seconds()


def _is_in_debugger() -> bool:
    if not any(imported_module(module) for module, _ in _PROMPTS):
        return False
    return any(
        (frame.f_globals.get("__name__"), frame.f_code.co_name) in _PROMPTS
        for innermost in innermost_frames().values()
        for frame in walk(innermost)
    )


def pause_timeouts_in_debugger() -> None:
    """Exclude the time in a debugger from the timeouts of this process and of its workers."""
    clock = DebuggerClock()
    thread = supervised_thread(clock.run, "embedq-debugger")
    # pydevd suspends all threads at a breakpoint, except those with these attributes.
    vars(thread).update(pydev_do_not_trace=True, is_pydev_daemon_thread=True)
    thread.start()
    Invocation.debugger_time = clock.seconds
