"""One database under gunicorn and uvicorn: failover, reload under load, and shutdown."""

from __future__ import annotations

import itertools
import os
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from embedq import Broker
from tests.app.harness import LONG, wait_until
from tests.app.web_server import WebServer, served, session_pids, slow_handlers_started, write
from tests.processes import TIMEOUT_S

pytestmark = [
    pytest.mark.reliability,
    pytest.mark.skipif(sys.platform != "linux", reason="only on Linux: /proc"),
]

UVICORN = ["uvicorn", "--workers", "2", "--port", "PORT", "--app-dir", "src"]
#: On a busy machine, worker startup can exceed uvicorn's default health check timeout.
HEALTH_CHECK_S = int(TIMEOUT_S)
SLOW_STARTUP = ["--timeout-worker-healthcheck", str(HEALTH_CHECK_S)]
GUNICORN = ["gunicorn", "--workers", "2", "--bind", "127.0.0.1:PORT", "--chdir", "src"]
#: gunicorn reads its configuration before it applies --chdir.
SYNC = [*GUNICORN, "--config", "hooks.py", "shop.web:wsgi"]
COMMANDS = {
    "uvicorn": [*UVICORN, *SLOW_STARTUP, "shop.web:asgi"],
    "gunicorn": SYNC,
    "gunicorn-preload": [*SYNC, "--preload"],
    "gunicorn-asgi": [*GUNICORN, "-k", "uvicorn_worker.UvicornWorker", "shop.web:asgi"],
}


@pytest.mark.long
@pytest.mark.parametrize("name", COMMANDS if LONG else ["uvicorn", "gunicorn-preload"])
def test_server_survives_host_kill_and_reload_then_stops_cleanly(
    tmp_path: Path, name: str
) -> None:
    write(tmp_path)
    with served(tmp_path, COMMANDS[name]) as server:
        server.put_both("1", "2", "3")
        wait_until(lambda: set(server.accepted) <= server.handled())
        threads = {
            record["pid"] for record in server.records() if record["order"].startswith("orders")
        }
        processes = {
            record["pid"] for record in server.records() if record["order"].startswith("heavy")
        }
        assert server.host in session_pids(server.process.pid)
        assert not threads & processes
        _kill_the_host(server)
        if name == "uvicorn":
            # If a worker is killed during a health check, uvicorn waits until the check times out.
            wait_until(lambda: _has_replaced(server), HEALTH_CHECK_S + TIMEOUT_S)
            server.process.send_signal(signal.SIGQUIT)  # uvicorn's master ignores SIGQUIT
        _reload(server, tmp_path, keeps_the_old_code="preload" in name)
        _shut_down(server)


def _kill_the_host(server: WebServer) -> None:
    """Another worker becomes the host, and the server replaces the killed one."""
    host = server.host
    assert host is not None
    os.kill(host, signal.SIGKILL)
    server.put_both("4", "5", "6")
    wait_until(lambda: server.host not in {None, host})
    wait_until(lambda: set(server.accepted) <= server.handled())


def _has_replaced(server: WebServer) -> bool:
    """Whether the replacement worker has started. Signalling uvicorn earlier would block it."""
    return server.text.count("Application startup complete") == 3


def _reload(server: WebServer, folder: Path, *, keeps_the_old_code: bool) -> None:
    """Replace all workers with SIGHUP while requests keep arriving."""
    write(folder, "v2")
    before = set(session_pids(server.process.pid)) - {server.process.pid}
    with _background_load(server):
        server.process.send_signal(signal.SIGHUP)
        wait_until(lambda: not before & set(session_pids(server.process.pid)) - _trackers(server))
    server.put_both("new")
    wait_until(lambda: set(server.accepted) <= server.handled())
    assert server.versions("orders-new") == {"v1" if keeps_the_old_code else "v2"}
    # Process pools import the current code even with --preload.
    assert server.versions("heavy-new") == {"v2"}


@contextmanager
def _background_load(server: WebServer):
    stop = threading.Event()

    def send() -> None:
        for number in itertools.count():
            server.put("orders", f"load-{number}")
            if stop.wait(0.02):
                return

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _trackers(server: WebServer) -> set[int]:
    """Return the pids of multiprocessing's resource trackers."""
    found = set()
    for pid in session_pids(server.process.pid):
        with suppress(OSError):  # the process has exited
            if b"resource_tracker" in Path(f"/proc/{pid}/cmdline").read_bytes():
                found.add(pid)
    return found


def _shut_down(server: WebServer) -> None:
    """SIGTERM leaves no process running and loses no message."""
    server.put_both("slow")
    wait_until(lambda: slow_handlers_started(server.path) == 2)
    server.disconnect()
    server.process.send_signal(signal.SIGTERM)
    assert server.wait_for_exit() == 0
    assert server.lost() == set()
    assert "Traceback" not in server.text
    assert not server.path.with_name("shop.db.fatal").exists()


def test_harness_detects_a_lost_message_and_a_leaked_process(tmp_path: Path) -> None:
    leaves_a_child = "import subprocess; print(subprocess.Popen(['sleep', '60']).pid)"
    with subprocess.Popen(
        [sys.executable, "-c", leaves_a_child], stdout=subprocess.PIPE, start_new_session=True
    ) as process:
        assert process.stdout is not None
        child = int(process.stdout.readline())
        assert process.wait(60) == 0
    assert session_pids(process.pid) == [child]
    os.kill(child, signal.SIGKILL)
    server = WebServer(tmp_path, 0, process)
    server.disconnect()
    server.accepted += ["done", "waiting", "gone"]
    with Broker(server.path) as broker:
        broker.queue("done").put({"order": "done"})
        broker.queue("heavy").put("waiting")
    assert server.lost() == {"gone"}
