"""Processes that share a database and each serve one protocol."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

PROGRAM = """
import sys
from embedq import Broker

with Broker(sys.argv[1], durability="normal") as broker:
    print(broker.listen(sys.argv[2]).address[1], flush=True)
    sys.stdin.read()
"""


class ListeningProcess:
    """A running process with a listener at `address`."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        self._process = process
        self.address = ("127.0.0.1", int(process.stdout.readline()))

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


@contextmanager
def listening_processes(path: Path, protocol: str) -> Iterator[Callable[[], ListeningProcess]]:
    """Yield a function that starts a process. The first process becomes the host."""
    with ExitStack() as stack:

        def start() -> ListeningProcess:
            command = [sys.executable, "-c", PROGRAM, str(path), f"{protocol}://127.0.0.1:0"]
            process = stack.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            )
            stack.callback(process.kill)
            return ListeningProcess(process)

        yield start
