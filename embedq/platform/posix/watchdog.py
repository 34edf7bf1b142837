"""A small process that kills an application's child processes if the application dies.

A child normally notices that itself. It cannot do so before its own code runs, while C code holds
the GIL, while it is suspended, or during interpreter shutdown.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from embedq.platform import is_frozen
from embedq.platform.interpreter import python_executable
from embedq.platform.standard_descriptors import reserve_standard_descriptors

assert sys.platform != "win32"  # noqa: S101

#: Seconds between the death of the application and SIGKILL.
_KILL_DELAY_S: Final = 5.0

#: Each input line lists all current children. embedq is imported only if any are left at the end.
_PROGRAM: Final = """\
# embedq watchdog
import signal, sys
signal.signal(signal.SIGTERM, signal.SIG_IGN)
line = ""
for line in sys.stdin:
    pass
if pids := set(map(int, line.split())):
    sys.path += sys.argv[2:]
    from embedq.platform.process_tree import kill_after
    kill_after(pids, float(sys.argv[1]))
"""


class Watchdog:
    """The application's side of a watchdog process. Pass it to `on_fork`. Not thread-safe."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None

    def watch(self, pids: Iterable[int]) -> None:
        """Replace the set of watched processes, and start the watchdog if it is not running."""
        line = " ".join(map(str, pids))
        # The children still watch their parent themselves, and the next call tries again.
        with suppress(OSError):
            if self._process is None or self._process.poll() is not None:
                self.close()
                if not line or is_frozen():  # It has no interpreter to run.
                    return
                self._process = _spawn()
            if self._process.stdin is not None:
                self._process.stdin.write(f"{line}\n".encode())

    def close(self) -> None:
        """End the watchdog process without affecting the watched processes."""
        process, self._process = self._process, None
        if process is not None:
            with process:
                process.kill()

    def forked_in_child(self) -> None:
        """Close the inherited pipe, which would hide the death of the application."""
        process, self._process = self._process, None
        if process is not None and process.stdin is not None:
            process.stdin.close()
            process.returncode = 0  # It is not a child of this process.


def _spawn() -> subprocess.Popen[bytes]:
    reserve_standard_descriptors()
    paths = [str(Path(__file__).parents[3]), *filter(os.path.isabs, map(str, sys.path))]
    return subprocess.Popen(  # noqa: S603
        [python_executable(), "-S", "-P", "-c", _PROGRAM, str(_KILL_DELAY_S), *paths],
        bufsize=0,
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,  # Signals from the terminal must not end it.
    )
