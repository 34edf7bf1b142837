"""Starts the processes of a cell, and detects when one of them dies."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict
from pathlib import Path

from embedq.platform.process_tree import descendants, kill_trees
from embedq.platform.processes import has_exited
from tests.app.postgres_cluster import client_location
from tests.ipc.tcp import free_port, make_keys
from tests.polling import wait_until
from tests.postgres import Server, find_programs
from tests.processes import PYTHONPATH, TIMEOUT_S
from tests.reliability.stalls.cells import Cell
from tests.reliability.stalls.journal import Journal
from tests.reliability.stalls.methods import sync_environment

ROLES = ("host", "client")
POLL_S = 0.1
#: The message with which libzmq aborts a process, such as "Assertion failed: … (src/a.cpp:1)".
LIBZMQ_ABORT = re.compile(r".*\(\S*src/\w+\.[ch]pp:\d+\)")


class CellError(Exception):
    """A problem after which a cell cannot continue. It begins with its kind and a colon."""


class Deployment:
    """The host, the client and the PostgreSQL server of a cell, which share `folder`."""

    def __init__(self, cell: Cell, folder: Path, server: Server | None) -> None:
        self.cell, self.folder, self.server = cell, folder, server
        self.journal = Journal(folder)
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        #: The sidecar and the worker processes that must survive.
        self._children: set[int] = set()

    def start(self, role: str) -> None:
        """Start a process, and wait until it is ready."""
        environment = os.environ | {
            "PYTHONPATH": PYTHONPATH,
            "XDG_RUNTIME_DIR": str(self.folder),
        }
        if (role, self.cell.store, self.cell.method) == ("host", "sqlite", "commit"):
            environment |= sync_environment(self.folder)
        with (self.folder / f"{role}.log").open("w") as log:
            self._processes[role] = process = subprocess.Popen(
                [sys.executable, "-m", "tests.reliability.stalls.application", role],
                cwd=self.folder,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                bufsize=0,
                start_new_session=True,
            )
        self.wait_for(
            lambda: any(each.key == role for each in self.journal.find("ready")),
            f"the {role} is ready",
        )
        # A sidecar exits after it has lost the lock.
        if not (role == "host" and self.cell.ends_host_role):
            self._children |= descendants([process.pid])

    def pid_of_party(self) -> int:
        """Return the process to stall."""
        if self.cell.party == "worker":
            return self.journal.find("ran")[0].pid
        if self.cell.party == "client":
            return self._processes["client"].pid
        pid = int(self.journal.find("ready")[-1].detail)
        started = self._processes["host"].pid
        expected = descendants([started]) if self.cell.party == "sidecar" else {started}
        if pid not in expected:
            raise CellError(f"wrong host: process {pid} hosts; expected one of {expected}")
        return pid

    def wait_for(self, condition: Callable[[], object], description: str) -> None:
        """Wait for a condition. Raises CellError if a process dies, or after the timeout."""

        def check() -> object:
            self.check_processes()
            return condition()

        try:
            wait_until(check, interval=POLL_S)
        except AssertionError:
            raise CellError(
                f"no progress: expected that {description} within {TIMEOUT_S:.0f} s"
            ) from None

    def check_processes(self) -> None:
        """Raise CellError if a process has died."""
        for role, process in self._processes.items():
            if process.poll():
                raise CellError(f"process died: the {role} exited with {process.returncode}")
        for pid in self._children:
            if has_exited(pid):
                raise CellError(f"process died: sidecar or worker process {pid} has exited")

    def aborts(self) -> list[str]:
        """Return the failed assertions of libzmq, including those of replaced processes."""
        return [
            f"libzmq aborted: {message} in {log.name}"
            for log in sorted(self.folder.glob("*.log"))
            for message in set(LIBZMQ_ABORT.findall(log.read_text(errors="replace")))
        ]

    def finish_load(self) -> None:
        """Let the client complete its calls and jobs, and record the stored messages."""
        with suppress(BrokenPipeError):  # `wait_for` reports the exit
            self._processes["client"].stdin.write(b"finish\n")
        self.wait_for(lambda: self.journal.find("finished"), "the load finishes")

    def stop(self) -> None:
        """Let the client and then the host close their brokers and exit."""
        self._children.clear()
        for role in reversed(ROLES):
            process = self._processes[role]
            process.stdin.close()
            self.wait_for(lambda process=process: process.poll() == 0, f"the {role} exits")

    def kill(self) -> None:
        for process in self._processes.values():
            if process.poll() is None:
                kill_trees([process.pid])
            process.stdin.close()
            process.wait(TIMEOUT_S)


@contextmanager
def deploy(cell: Cell, folder: Path, planted: str = "") -> Iterator[Deployment]:
    """Prepare a cell in an empty folder, and finally kill the processes that remain."""
    with ExitStack() as stack:
        server = None
        if cell.store == "postgres":
            server = stack.enter_context(Server(find_programs(), new_session=True))
        options = _broker_options(cell, folder, server)
        settings = {"cell": asdict(cell), "planted": planted, **options}
        (folder / "settings.json").write_text(json.dumps(settings))
        deployment = Deployment(cell, folder, server)
        stack.callback(deployment.kill)
        yield deployment


def _broker_options(cell: Cell, folder: Path, server: Server | None) -> Mapping[str, object]:
    """Return the arguments of `Broker` for each role."""
    # With "normal", a commit waits for neither the disk nor a standby.
    durability = "full" if cell.method == "commit" else "normal"
    has_sidecar = cell.party in {"sidecar", "server"}
    host = {"path": "q.db", "durability": durability, "sidecar": has_sidecar}
    # A client with `sidecar=False` can take over, but receives no handover.
    client = host | {"sidecar": False}
    if server is not None:
        url = server.new_schema()
        endpoint = "tcp://127.0.0.1:0" if cell.route == "tcp" else "off"
        host |= {"path": url, "endpoint": endpoint}
        client |= {"path": client_location(url, cell.route), "endpoint": endpoint}
    elif cell.route == "tcp":
        endpoint = f"tcp://127.0.0.1:{free_port()}"
        keys = make_keys(folder / "keys", "client")
        host |= {"endpoint": endpoint, "keys": str(keys)}
        client = {"path": endpoint, "keys": str(keys / "client.secret")}
    return {"host": host, "client": client}
