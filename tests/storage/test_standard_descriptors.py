"""No file or socket of embedq is on descriptors 0 to 2, whenever the application closes them."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from embedq import Broker
from tests.polling import wait_until
from tests.processes import kill, run

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only on Linux: /proc"),
]

PRELUDE = """
import json, os, socket, sys, traceback
from embedq import Broker

broker = Broker("q.db", durability="normal")
queue = broker.queue("q")
seen = []

def close():
    for number in json.loads(sys.argv[1]):
        os.close(number)

def record(pid="self"):
    links = [f"/proc/{pid}/fd/{number}" for number in range(3)]
    seen.append([os.readlink(each) if os.path.lexists(each) else None for each in links])

def report(*error):
    with open("report.json", "w") as file:
        json.dump("".join(traceback.format_exception(*error)) if error else seen, file)

sys.excepthook = report

@broker.job(pool="process", concurrency=1)
def worker_pid():
    return os.getpid()
"""

SCENARIOS = {
    "host": """
        close()
        with broker:
            queue.put(1)
            broker.listen("phpmq://127.0.0.1:0")
            record(worker_pid.enqueue().result(60))
            record()
    """,
    "open host": """
        queue.put(1)
        broker.wait_until_served()
        close()
        with broker:
            record(worker_pid.enqueue().result(60))
            record()
    """,
    "replaced worker": """
        with broker:
            first = worker_pid.enqueue().result(60)
            close()
            os.kill(first, 9)
            record(worker_pid.enqueue().result(60))
            record()
    """,
    "memory": """
        close()
        with Broker(":memory:") as memory:
            memory.listen("phpmq://127.0.0.1:0")
            record()
    """,
    "sidecar and client": """
        close()
        with Broker("q.db", sidecar=True) as client:
            record(client.backend.host_pid)
            record()
    """,
    "forked child": """
        queue.put(1)
        if child := os.fork():
            os.waitpid(child, 0)
            sys.exit()
        close()
        queue.put(2)
        record()
    """,
    "running host": """
        from embedq.storage.connection import open_reader
        with Broker("q.db") as host:
            address = host.listen("sspq://127.0.0.1:0?queue=q").address
            host.queue("q").put(b"1")
            client = socket.socket()
            close()
            client.connect(address)
            client.sendall(bytes.fromhex("5599ec0000000000"))
            assert client.recv(1)
            record()
            close()
            reader = open_reader("q.db")
            record()
            close()
            host.listen("phpmq://127.0.0.1:0")
            record()
    """,
    "offline tools": """
        from embedq.storage.inspect import check
        from embedq.storage.read.readonly import ReadOnlyStore
        from embedq.storage.salvage import salvage
        close()
        store = ReadOnlyStore("q.db")
        record()
        close()
        store.backup("copy.db", progress=lambda *_: record())
        close()
        check("q.db", progress=lambda *_: record())
        close()
        salvage("q.db", "new.db", progress=lambda *_: record())
    """,
    "file watcher": """
        from pathlib import Path
        from embedq.workers.watching.file_watcher import FileWatcher
        close()
        assert FileWatcher([Path()], id).open() is None
        record()
    """,
}


@pytest.fixture
def folder(tmp_path):
    with Broker(tmp_path / "q.db") as broker:
        broker.queue("q").put(0)
    return tmp_path


def observe(folder, scenario, closed):
    """Run a scenario and return the targets of descriptors 0 to 2 at each `record` call."""
    program = f"{PRELUDE}\nif __name__ == '__main__':{scenario.rstrip()}\n        report()\n"
    (folder / "app.py").write_text(program)
    with (folder / "log").open("w+") as log:
        command = [sys.executable, "app.py", json.dumps(closed)]
        run(command, cwd=folder, stdin=log, stdout=log, stderr=log)
    seen = json.loads((folder / "report.json").read_text())
    assert isinstance(seen, list), seen
    assert seen
    return seen


@pytest.mark.parametrize(
    ("name", "closed"),
    [(name, [0, 1, 2]) for name in SCENARIOS]
    + [
        ("host", [1, 2]),
        ("forked child", [0]),
        ("running host", [1]),
        ("sidecar and client", [2]),
    ],
    ids=str,
)
def test_closed_descriptors_become_the_null_device(folder, name, closed):
    *children, own = observe(folder, SCENARIOS[name], closed)
    log = str(folder / "log")
    assert own == [os.devnull if number in closed else log for number in range(3)]
    assert {target for targets in children for target in targets} <= {os.devnull, log}


def test_application_can_redirect_a_reserved_descriptor(folder):
    scenario = """
        close()
        queue.put(1)
        os.write(1, b"discarded")
        os.dup2(os.open("out", os.O_WRONLY | os.O_CREAT), 1)
        broker.backup("copy.db")
        os.write(1, b"kept")
        assert len(queue.get_many(10, timeout=60)) == 2
        record()
    """
    assert observe(folder, scenario, [1, 2])[0][1] == str(folder / "out")
    assert (folder / "out").read_text() == "kept"


@pytest.mark.parametrize("action", ["os.close(1)", "os.close(1); os.open('log', os.O_RDONLY)"])
def test_application_changes_a_descriptor_just_before_the_database_is_opened(folder, action):
    scenario = f"""
        def race(event, arguments):
            if event == "open" and str(arguments[0]).endswith("q.db") and arguments[2] & os.O_RDWR:
                {action}
        close()
        sys.addaudithook(race)
        queue.put(1)
        record()
    """
    expected = str(folder / "log") if "open" in action else os.devnull
    assert observe(folder, scenario, [1])[0][1] == expected


@pytest.mark.parametrize(
    ("command", "closed"),
    [("web --port 0 >log 2>&-", 2), ("serve --listen phpmq://127.0.0.1:0 >&- 2>log", 1)],
)
def test_command_started_with_closed_descriptors(folder, command, closed):
    script = f'exec "$0" -m embedq {command} <&-'
    environment = os.environ | {"EMBEDQ_PATH": "q.db"}
    with subprocess.Popen(
        ["/bin/sh", "-c", script, sys.executable], cwd=folder, env=environment
    ) as process:
        try:
            wait_until(lambda: (folder / "log").exists() and (folder / "log").read_text())
            targets = [Path(f"/proc/{process.pid}/fd/{each}").readlink() for each in (0, closed)]
        finally:
            kill(process)
    assert targets == [Path(os.devnull)] * 2
