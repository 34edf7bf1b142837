"""A host process with a TCP endpoint, and its clients."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack
from pathlib import Path

from embedq import Broker
from tests.app.harness import spawn
from tests.ipc.tcp import free_port, make_keys

HOST = """
import sys
from embedq import Broker
path, endpoint, folder = sys.argv[1:]
broker = Broker(path, role="host", endpoint=endpoint, keys=folder)
broker.queue("orders")
broker.on("reachable", lambda notice: print(notice.name, flush=True))
broker.wait_until_served()
sys.stdin.read()
"""


class RemoteSetup:
    """Keys, a TCP endpoint, and the processes that use them."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.path = folder / "app.db"
        self.keys = make_keys(folder / "keys", "ada")
        self.endpoint = f"tcp://127.0.0.1:{free_port()}"
        self._stack = stack

    def run(self, code: str, *args: object) -> subprocess.Popen[str]:
        return spawn(self._stack, code, *args)

    def host(self) -> subprocess.Popen[str]:
        process = self.run(HOST, self.path, self.endpoint, self.keys)
        assert process.stdout is not None
        assert process.stdout.readline() == "reachable\n"
        return process

    def broker(self) -> Broker:
        broker = Broker(self.endpoint, keys=self.keys)
        self._stack.callback(broker.stop)
        return broker
