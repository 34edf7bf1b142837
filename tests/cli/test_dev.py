"""`embedq dev` with a real project."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from embedq import Broker
from embedq.broker.engine import Engine
from embedq.cli.commands.dev import Child, Log, Supervisor
from embedq.errors import StoreFailed
from embedq.platform.processes import has_exited
from embedq.storage.disk.lockfile import owner_of
from embedq.storage.sqlite import SqliteStore
from embedq.workers.reload import SourceTree
from tests.app.harness import ROOT, wait_until
from tests.interop.sspq_client import SEND, packet
from tests.ipc.tcp import free_port
from tests.platforms import WINDOWS
from tests.processes import PYTHONPATH, TIMEOUT_S, kill

pytestmark = pytest.mark.slow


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


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    instance = Project(tmp_path)
    instance.write("v1")
    yield instance
    instance.end()


def test_edit_reloads_consumers_and_keeps_the_host(project):
    project.start()
    host = owner_of(project.folder / "q.db")
    project.put("one")
    project.wait_for_record("v1", "one")
    (project.folder / "notes.txt").write_text("not code")
    project.write("v2")
    project.wait("running", 2)
    project.put("two")
    project.wait_for_record("v2", "two")
    assert owner_of(project.folder / "q.db") == host
    assert project.events("changed") == [
        "shop.py; the old code runs until the new code has been imported"
    ]


def test_import_error_keeps_the_old_code_and_is_shown_once(project):
    project.start()
    project.write("v1", extra="def half(\n")
    assert "old code" in project.wait("error")
    project.put("one")
    project.wait_for_record("v1", "one")
    text = project.log.read_text()
    assert text.count("Traceback") == 1
    assert "def half(" in text
    assert "application.py" not in text
    project.save("")  # imports, but has no broker
    project.wait("error", 2)
    project.write("v2")
    project.wait("running", 2)
    project.put("two")
    project.wait_for_record("v2", "two")


def test_import_error_at_startup_waits_for_a_fix(project):
    (project.folder / "shop.py").write_text("1 / 0\n")
    project.start("error")
    assert "waiting for a change" in project.wait("error")
    assert not (project.folder / "q.db").exists()
    project.write("v2")
    project.wait("running")
    assert project.events("changed") == ["shop.py"]  # no old code is running


def test_handlers_finish_within_the_grace_period_or_are_released(project):
    project.write("v1", "concurrency=2")
    project.start()
    project.put("slow 1", "slow 30")
    project.wait_for_record("v1", "slow", "1")
    project.wait_for_record("v1", "slow", "30")
    project.write("v2", "concurrency=2")
    project.wait("running", 2)
    assert project.records().count(["v1", "done", "slow", "1"]) == 1
    assert project.wait_for_record("v2", "slow", "30")[3] == "1"  # the release cost no attempt
    assert not any(line[:3] == ["v2", "slow", "1"] for line in project.records())


def test_worker_processes_are_reloaded_and_ctrl_c_stops_everything(project):
    project.write("v1", 'pool="process", concurrency=2')
    project.start()
    project.put("one")
    project.wait_for_record("v1", "one")
    project.write("v2", 'pool="process", concurrency=2')
    project.wait("running", 2)
    project.put("two")
    worker = int(project.wait_for_record("v2", "two")[3])
    pids = [project.child, worker]
    assert all(map(alive, pids))
    project.interrupt()
    assert project.process.wait(TIMEOUT_S) == 0
    wait_until(lambda: not any(map(alive, pids)))
    assert "Traceback" not in project.log.read_text()
    with Broker(project.folder / "q.db") as broker:
        assert broker.queue("orders").stats().length == 0


def test_killed_child_is_restarted_and_exits_when_its_parent_is_killed(project):
    quick_stop = (
        "import embedq.app.client, embedq.ipc.client.connection\n"
        "embedq.app.client._HOST_TIMEOUT_S = 1.0\n"
        "embedq.ipc.client.connection._STOPPING_TIMEOUT_S = 0.2\n"
    )
    project.write("v1", extra=quick_stop)
    project.start(setup=QUICK_RESTART)
    os.kill(project.child, signal.SIGKILL)
    project.wait("died")
    project.wait("running", 2)
    project.put("one")
    project.wait_for_record("v1", "one")
    project.process.kill()
    project.process.wait(TIMEOUT_S)
    wait_until(lambda: not alive(project.child))


def test_store_failure_stops_the_supervisor(tmp_path, monkeypatch):
    class Failing(Supervisor):
        def _on_running(self, child: Child, note: dict) -> None:
            super()._on_running(child, note)
            assert self._host is not None
            engine = self._host.backend
            assert isinstance(engine, Engine)
            assert isinstance(engine.store, SqliteStore)
            engine.abort("a thread", OSError("the disk is gone"))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    (tmp_path / "shop.py").write_text(APP.format(version="v1", options=""))
    events: list[str] = []
    dev = Failing(
        ["", "text", "shop:broker"], SourceTree([tmp_path]), lambda event, *_: events.append(event)
    )
    with pytest.raises(StoreFailed, match="the disk is gone"):
        dev.run()
    assert "running" in events


@pytest.mark.essential
def test_start_failing_import_reload_with_a_listener_and_stop(project):
    port = free_port()
    listen = f"broker.listen('sspq://127.0.0.1:{port}?queue=orders')\n"

    def send(version):
        with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as client:
            client.sendall(packet(SEND, 3, version.encode()))
            return int(project.wait_for_record(version, version)[3])

    project.write("v1", extra=listen)
    project.start()
    project.write("v1", extra="def half(\n")
    assert "old code" in project.wait("error")
    old = send("v1")
    project.write("v2", extra=listen)
    wait_until(lambda: not alive(old))
    new = send("v2")  # possibly before the new process accepts connections
    project.interrupt()
    assert project.process.wait(TIMEOUT_S) == 0
    assert not alive(new)
    assert project.log.read_text().count("Traceback") == 1


def test_listener_port_stays_open_across_reloads_until_the_listener_is_removed(project):
    address = ("127.0.0.1", free_port())
    listen = f"broker.listen('sspq://127.0.0.1:{address[1]}?queue=orders')\n"
    project.write("v1", extra=listen)
    project.start()

    def connect_and_check_reloaded():
        socket.create_connection(address, TIMEOUT_S).close()
        return len(project.events("running")) == 2

    project.write("v2", extra=listen)
    wait_until(connect_and_check_reloaded, interval=0.05)  # each call adds to the listen backlog
    project.write("v3")
    project.wait("running", 3)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address, TIMEOUT_S)


def test_child_is_restarted_when_an_internal_thread_fails(project):
    extra = "broker.on('paused', lambda _: broker.backend.abort('a thread', MemoryError()))\n"
    project.write("v1", extra=extra)
    project.start()
    with Broker(project.folder / "q.db", role="client") as broker:
        broker.queue("orders").pause()
    project.wait("died")
    project.wait("running", 2)


def test_json_output_keeps_the_released_event_name_for_a_load_error(capsys):
    Log(as_json=True)("refused", "cannot import shop")
    assert json.loads(capsys.readouterr().out)["event"] == "refused"


def test_json_text_of_a_change_has_only_the_file_names(capsys):
    Log(as_json=True)("changed", "shop.py", remark="the old code runs")
    assert json.loads(capsys.readouterr().out)["text"] == "shop.py"
