"""Processes in separate Linux namespaces share one database, as containers do on a volume."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from embedq import Broker
from embedq.storage.disk.lockfile import owner_of
from tests.app.harness import wait_until
from tests.app.namespaces import CONTAINER, can_have_namespaces
from tests.processes import PYTHONPATH
from tests.storage.mounts import mounted

#: Make everything except the volume read-only.
READ_ONLY = 'mount --bind "$0" "$0" && mount -o remount,bind,ro / && exec "$@"'
PROGRAM = """
import os, sys, time
from embedq import Broker

name = sys.argv[1]
broker = Broker(os.environ["EMBEDQ_PATH"], grace="5s")
orders = broker.queue("orders", str)

def log(*words):
    with open(f"{os.path.dirname(broker.settings.path)}/{name}.txt", "a") as file:
        print(os.getpid(), *words, file=file)

@orders.consumer
def ship(order: str) -> None:
    log("begins", order)
    while order == "slow" and name == "first":
        time.sleep(0.1)
    log("ships", order)

if name == "writer":
    orders.put(sys.argv[2])
    broker.stop()
else:
    report = broker.run()
    log("ended", report.stuck)
"""


pytestmark = [
    pytest.mark.reliability,
    pytest.mark.system,
    pytest.mark.skipif(
        not can_have_namespaces(), reason="only on Linux with permission to create namespaces"
    ),
]


class Volume:
    """A directory shared by containers, and the program that they run."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.path = folder / "shop.db"
        self.program = folder / "program.py"
        self.program.write_text(PROGRAM)
        self.env = {**os.environ, "EMBEDQ_PATH": str(self.path), "PYTHONPATH": PYTHONPATH}

    def command(self, *arguments: str) -> list[str]:
        """Return the command that runs the program in a container with a read-only root."""
        inside = [sys.executable, "-B", str(self.program), *arguments]
        return ["unshare", *CONTAINER, "sh", "-c", READ_ONLY, str(self.folder), *inside]

    @contextmanager
    def container(self, name: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run the program until the block ends."""
        process = subprocess.Popen(self.command(name), cwd=self.folder, env=self.env)
        try:
            yield process
        finally:
            process.kill()  # --kill-child also kills the container's pid 1
            process.wait()

    def put(self, order: str) -> None:
        """Put a message from a short-lived container."""
        command = self.command("writer", order)
        subprocess.run(command, cwd=self.folder, env=self.env, check=True, timeout=120)

    def log(self, name: str) -> list[str]:
        """Return a container's log lines, each prefixed with its pid inside the container."""
        file = self.folder / f"{name}.txt"
        return file.read_text().splitlines() if file.exists() else []


@pytest.fixture
def volume() -> Iterator[Volume]:
    # With a long path, the sockets would be placed outside the writable volume.
    with tempfile.TemporaryDirectory(prefix="volume-", dir="/tmp") as folder:
        yield Volume(Path(folder))


def child_of(process: subprocess.Popen[bytes]) -> int:
    """Return the outer pid of a container's pid 1."""
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
    wait_until(lambda: children.read_text().split())
    return int(children.read_text().split()[0])


def test_containers_share_a_database_and_fail_over(
    volume: Volume,
) -> None:
    with volume.container("first") as first:
        wait_until(lambda: (owner := owner_of(volume.path)) is not None and owner.alive)
        volume.put("slow")
        wait_until(lambda: volume.log("first") == ["1 begins slow"])
        with volume.container("second") as second:
            volume.put("one")
            wait_until(lambda: "1 ships one" in volume.log("second"))
            first.kill()
            wait_until(lambda: "1 ships slow" in volume.log("second"))
            volume.put("two")
            wait_until(lambda: "1 ships two" in volume.log("second"))
            os.kill(child_of(second), signal.SIGTERM)  # pid 1 only gets signals that it handles
            assert second.wait(60) == 0
    assert volume.log("second")[-1] == "1 ended 0"
    assert volume.log("first") == ["1 begins slow"]
    owner = owner_of(volume.path)
    assert owner is not None
    assert owner.clean


@pytest.mark.parametrize("name", ["short", "long" * 30], ids=["short", "long"])
def test_outside_process_connects_and_takes_over_at_another_mount_path(
    volume: Volume, name: str
) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as outside, volume.container("first") as first:
        (point := Path(outside, name)).mkdir()
        wait_until(lambda: (owner := owner_of(volume.path)) is not None and owner.socket)
        with (
            mounted(point, "--bind", "--make-private", volume.folder),
            mounted(volume.folder, "-t", "tmpfs", "none"),  # hides the container's path
            Broker(point / "shop.db") as broker,
        ):
            queue = broker.queue("other", str)
            queue.put("held")
            delivery = queue.get()
            assert broker.backend.host_pid == 1
            assert delivery.lease.slot >= 0, "the host has found the progress table"
            first.kill()
            wait_until(lambda: broker.backend.host_pid == os.getpid())
            delivery.ack()
