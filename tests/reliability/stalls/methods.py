"""The methods of stalling a process. Each stall is in effect for the whole `with` block."""

from __future__ import annotations

import fcntl
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from embedq.platform.process_tree import descendants
from embedq.platform.signals import send_signal
from tests import processes
from tests.app.postgres_cluster import execute
from tests.polling import wait_until
from tests.postgres import Server

POLL_S = 0.05
SYNC_LOCK = "sync.lock"


@contextmanager
def held_gil(folder: Path, pid: int) -> Iterator[None]:
    """Make a process of the application hold its GIL. See `application.hold_gil_on_request`."""
    pipe = folder / f"gil-{pid}"
    os.mkfifo(pipe)

    def open_if_read() -> int | None:
        with suppress(OSError):  # ENXIO, until the process holds the GIL and opens the pipe
            return os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)
        return None

    writer = wait_until(open_if_read, interval=POLL_S, description="the process holds the GIL")
    try:
        yield
    finally:
        os.close(writer)


@contextmanager
def suspended(pid: int) -> Iterator[None]:
    """Suspend a process. It must be outside the session of the tests; see `processes.suspend`."""
    send_signal([pid], signal.SIGSTOP)
    try:
        wait_until(lambda: not _has_running_thread(pid), description="the process has stopped")
        yield
    finally:
        send_signal([pid], signal.SIGCONT)


def _has_running_thread(pid: int) -> bool:
    states = set()
    with suppress(FileNotFoundError, ProcessLookupError):  # the process has exited
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                states.add((thread / "stat").read_text().rpartition(")")[2].split()[0])
    return bool(states - {"T", "Z"})


@contextmanager
def suspended_server(server: Server) -> Iterator[None]:
    """Suspend all processes of PostgreSQL, beginning with the one that starts the others."""
    with suspended(server.pid), ExitStack() as stack:
        for pid in descendants([server.pid]):
            stack.enter_context(suspended(pid))
        yield


def sync_environment(folder: Path) -> dict[str, str]:
    """Compile the library that `blocked_syncs` needs, and return the variables that load it."""
    source, library = Path(__file__).with_name("blocked_sync.c"), folder / "blocked_sync.so"
    processes.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    return {"LD_PRELOAD": str(library), "STALLS_SYNC_LOCK": str(folder / SYNC_LOCK)}


@contextmanager
def blocked_syncs(folder: Path) -> Iterator[None]:
    """Block the syncs of the processes that have the `sync_environment` of `folder`."""
    with (folder / SYNC_LOCK).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@contextmanager
def absent_standby(server: Server) -> Iterator[None]:
    """Make each commit wait for a synchronous standby that does not exist."""
    url = server.url("postgres")

    def require_standby(name: str) -> None:
        execute(url, f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
        execute(url, "SELECT pg_reload_conf()")

    def is_commit_waiting() -> bool:
        return bool(execute(url, "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"))

    require_standby("absent")
    try:
        wait_until(is_commit_waiting, interval=POLL_S, description="a commit waits")
        yield
    finally:
        require_standby("")
