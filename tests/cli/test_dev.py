"""`embedq dev` with a real project."""

from __future__ import annotations

import json
import os
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from embedq import Broker
from embedq.broker.engine import Engine
from embedq.cli.commands.dev import Child, Log, Supervisor
from embedq.errors import StoreFailed
from embedq.storage.disk.lockfile import owner_of
from embedq.storage.sqlite import SqliteStore
from embedq.workers.watching.reload import SourceTree
from tests.app.harness import ROOT, wait_until
from tests.cli.dev_project import APP, QUICK_RESTART, Project, alive
from tests.interop.sspq_client import SEND, packet
from tests.ipc.tcp import free_port
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    instance = Project(tmp_path)
    instance.write("v1")
    yield instance
    instance.end()


@pytest.mark.parametrize(
    ("function", "options"), [("ship", ""), ("aship", ""), ("ship", "pool='process'")]
)
def test_only_the_time_outside_the_debugger_counts_toward_a_timeout(project, function, options):
    source = Path(__file__).with_name("debugged_app.py").read_text()
    project.save(f"{source}orders.consumer(timeout=TIMEOUT_S, {options})({function})\n")
    project.start()
    project.put("debug", "hang")
    project.wait_for_record("hang", "2")
    assert project.records()[:3] == [["debug", "1"], ["continued", "None"], ["hang", "1"]]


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


#: Makes every call count as a Spark write that must finish.
WRITING = """
from embedq.workers.pools.thread_pool import ThreadPool
ThreadPool.is_writing = property(lambda pool: pool.busy)
"""


def test_reload_waits_for_a_spark_write(project):
    project.write("v1", extra=WRITING)
    project.start()
    project.put("slow 8")
    project.wait_for_record("v1", "slow")
    project.write("v2")
    project.wait("running", 2)
    assert ["v1", "done", "slow", "8"] in project.records()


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
        "import embedq.node.client, embedq.ipc.client.connection\n"
        "embedq.node.client._HOST_TIMEOUT_S = 1.0\n"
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


def test_json_output_keeps_the_event_name_for_a_load_error(capsys):
    Log(as_json=True)("refused", "cannot import shop")
    assert json.loads(capsys.readouterr().out)["event"] == "refused"


def test_json_text_of_a_change_has_only_the_file_names(capsys):
    Log(as_json=True)("changed", "shop.py", remark="the old code runs")
    assert json.loads(capsys.readouterr().out)["text"] == "shop.py"
