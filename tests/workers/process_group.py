"""Run a program in its own process group."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.workers.process_app import is_running, records, until


class Program:
    """A program in its own process group."""

    def __init__(self, folder: Path, *command: str) -> None:
        self.folder = folder
        self.log = folder / "log"
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, *command],
                cwd=folder,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    @property
    def text(self) -> str:
        return self.log.read_text("utf-8", "replace")

    @property
    def workers(self) -> set[int]:
        """The pids of workers that have started a handler."""
        return {int(words[3]) for words in records(self.folder) if words[0] == "start"}

    def wait_for_starts(self, count: int) -> None:
        until(lambda: sum(words[0] == "start" for words in records(self.folder)) >= count)

    def wait(self, timeout: float = 60.0) -> int:
        """Wait for the whole process group to exit and return the program's exit code."""
        code = self.process.wait(timeout)
        until(lambda: not self.group(), "its group has ended")
        return code

    def group(self) -> set[int]:
        """Return the processes of its group that still run."""
        found = set()
        for entry in Path("/proc").iterdir():
            with suppress(OSError, ValueError):
                if os.getpgid(int(entry.name)) == self.process.pid and is_running(int(entry.name)):
                    found.add(int(entry.name))
        return found

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
