"""A standalone Spark cluster whose machines are Linux namespaces.

The driver's machine runs the master. Each worker has its own network, host name and disk. The disk
is mounted at FOLDER/local on its machine, and is FOLDER/disks/NAME for the test. No address is
reachable from outside, and the kernel ends every process when the driver exits.

`python -m tests.spark.machines FOLDER NAME` runs one worker.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.app.harness import wait_until
from tests.spark import fork_server
from tests.spark.conftest import write_python

#: The command that runs a program as the driver's machine, and ends it if the test is killed.
ISOLATED = (
    "setpriv --pdeathsig KILL "
    "unshare --map-root-user --net --uts --pid --fork --mount-proc --kill-child"
).split()
WORKERS = {"worker1": "10.0.0.11", "worker2": "10.0.0.12"}
#: The guide's example connects to the driver's address.
ADDRESSES = {"driver": "10.0.0.5", **WORKERS}
_MASTER = f"spark://{ADDRESSES['driver']}:7077"
_TIMEOUT_S = 300


def is_available() -> bool:
    """Return whether this process can create the namespaces and their network."""
    if not all(map(shutil.which, ("setpriv", "unshare", "ip"))):
        return False
    script = "ip link add switch type bridge && ip link add near type veth peer name far"
    done = subprocess.run([*ISOLATED, "sh", "-c", script], capture_output=True, check=False)
    return done.returncode == 0


def _ip(*commands: str) -> None:
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)


@contextmanager
def _machine(folder: Path, name: str) -> Iterator[None]:
    """Set up the current namespaces, which must already have the interface eth0."""
    socket.sethostname(name)
    _ip(f"addr add {ADDRESSES[name]}/24 dev eth0", "link set eth0 up", "link set lo up")
    disk, local = folder / "disks" / name, folder / "local"
    (disk / "scratch").mkdir(parents=True)
    subprocess.run(["mount", "--bind", disk, local], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "none", "/dev/shm"], check=True)
    os.chdir(local)
    python = local / "python"
    os.environ |= {
        "TMPDIR": "/dev/shm",  # short enough for the path of a socket
        "SPARK_LOCAL_DIRS": str(local / "scratch"),
        "PYSPARK_PYTHON": str(python),
    }
    with fork_server.running() as worker:
        write_python(local / "forked", worker)
        python.write_text(f'#!/bin/sh\nJVM_PID=$PPID exec "{local}/forked" "$@"\n')
        python.chmod(0o755)
        yield


def _start_daemon(name: str, kind: str, *words: str) -> subprocess.Popen[bytes]:
    program = Path(os.environ["SPARK_HOME"], "bin", "spark-class")
    command = [program, f"org.apache.spark.deploy.{kind}", "--host", ADDRESSES[name], *words]
    with Path("daemon.log").open("w") as log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def _wait_for_master(folder: Path) -> None:
    log = folder / "disks" / "driver" / "daemon.log"
    wait_until(lambda: log.exists() and "ALIVE" in log.read_text(), timeout=_TIMEOUT_S)


@contextmanager
def cluster(folder: Path) -> Iterator[None]:
    """Start the master and the workers. The program must have been started with `ISOLATED`."""
    assert os.getpid() == 1, "the cluster requires its own namespaces"
    (folder / "local").mkdir()
    hosts = {"localhost": "127.0.0.1", **ADDRESSES}
    (folder / "hosts").write_text("".join(f"{at} {name}\n" for name, at in hosts.items()))
    subprocess.run(["mount", "--bind", folder / "hosts", "/etc/hosts"], check=True)
    _ip("link add eth0 type bridge")
    processes = []
    for name in WORKERS:
        command = ["unshare", "--net", "--mount", "--uts", sys.executable, "-m", __name__]
        worker = subprocess.Popen(
            [*command, folder, name], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        processes.append(worker)
        assert worker.stdout.readline(), f"{name} did not start"
        _ip(
            f"link add {name} type veth peer name eth0 netns {worker.pid}",
            f"link set {name} master eth0 up",
        )
        worker.stdin.close()
    with _machine(folder, "driver"):
        processes.append(_start_daemon("driver", "master.Master"))
        _wait_for_master(folder)
        yield


def _run_worker(folder: Path, name: str) -> None:
    os.write(1, b"the namespaces exist\n")
    sys.stdin.read()  # until the driver has added the network interface
    os.environ["TZ"] = "Asia/Kolkata"
    with _machine(folder, name):
        _wait_for_master(folder)
        resources = ["--cores", "1", "--memory", "600m", "--work-dir", str(Path("work").resolve())]
        _start_daemon(name, "worker.Worker", *resources, _MASTER).wait()


if __name__ == "__main__":
    _run_worker(Path(sys.argv[1]), sys.argv[2])
