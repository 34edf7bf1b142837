"""A sample application that runs under `embedq dev`."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

from embedq import Broker
from embedq.platform.processes import has_exited
from tests.app.harness import ROOT, wait_until
from tests.platforms import WINDOWS
from tests.processes import PYTHONPATH, TIMEOUT_S, kill

APP = """
import os, time
from embedq import Broker, Delivery
broker = Broker("q.db", role="host")
orders = broker.queue("orders", str)

@orders.consumer({options})
def ship(order: str, delivery: Delivery) -> None:
    with open("records.txt", "a") as file:
        file.write(f"{version} {{order}} {{delivery.attempt}} {{os.getpid()}}\\n")
    if order.startswith("slow"):
        time.sleep(float(order.split()[1]))
    with open("records.txt", "a") as file:
        file.write(f"{version} done {{order}}\\n")
"""
QUICK_RESTART = "from embedq.cli.commands import dev; dev._RESTART_DELAY_S = 0.05"


def alive(pid: int) -> bool:
    return not has_exited(pid)


class Project:
    """An application directory and its `embedq dev` process."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.log = folder / "log.txt"
        self.process: subprocess.Popen[bytes] | None = None

    def write(self, version: str, options: str = "", extra: str = "") -> None:
        self.save(APP.format(version=version, options=options) + extra)

    def save(self, source: str) -> None:
        """Replace the module atomically, so that one edit causes one reload."""
        (self.folder / "shop.tmp").write_text(source)
        (self.folder / "shop.tmp").replace(self.folder / "shop.py")

    def start(self, until: str = "running", *, setup: str = "") -> None:
        """Start the command, after running the statements `setup` in its process."""
        program = f"{setup}\nfrom embedq.cli import main\nmain()"
        entry = ["-c", program] if setup else ["-m", "embedq"]
        env = {name: value for name, value in os.environ.items() if not name.startswith("EMBEDQ_")}
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-W", "error", *entry, "dev", "shop:broker"],
                cwd=self.folder,
                env={**env, "PYTHONPATH": f"{PYTHONPATH}{os.pathsep}{ROOT / 'transports'}"},
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self.wait(until)

    def events(self, name: str) -> list[str]:
        lines = [line.split(None, 2) for line in self.log.read_text().splitlines()]
        return [line[2] for line in lines if len(line) == 3 and line[1] == name]

    def wait(self, event: str, times: int = 1) -> str:
        wait_until(lambda: len(self.events(event)) >= times)
        return self.events(event)[times - 1]

    def put(self, *bodies: str) -> None:
        broker = Broker(self.folder / "q.db", role="client")
        broker.queue("orders", str).put_many(bodies)
        broker.stop()

    def records(self) -> list[list[str]]:
        path = self.folder / "records.txt"
        text = path.read_text() if path.exists() else ""
        return [line.split() for line in text.splitlines()]

    def wait_for_record(self, *words: str) -> list[str]:
        """Wait for a handler record that starts with `words`."""
        found: list[list[str]] = []

        def matches() -> bool:
            found[:] = [line for line in self.records() if line[: len(words)] == list(words)]
            return bool(found)

        wait_until(matches)
        return found[0]

    @property
    def child(self) -> int:
        return int(self.events("running")[-1].split()[1].rstrip(","))

    def interrupt(self) -> None:
        """Press Ctrl-C. On Windows, the child is in another process group."""
        (os.kill if WINDOWS else os.killpg)(self.process.pid, signal.SIGINT)

    def end(self) -> None:
        if self.process is not None and self.process.poll() is None:
            kill(self.process)
            self.process.wait(TIMEOUT_S)
