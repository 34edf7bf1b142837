"""One program, built by PyInstaller without options. A variable selects what it does."""

import os

import pytest

from tests import processes
from tests.embedding.harness import MARKS, PYTHON

pytestmark = MARKS

TASKS = """
import os
from embedq import Broker

CASE = os.environ["CASE"]
broker = Broker("app.db", sidecar=CASE == "sidecar")
if CASE == "opened early":
    broker.queue("early").put(1)

@broker.schedule("0 3 * * *")
@broker.job(pool="process", concurrency=2)
def pid() -> int:
    return os.getpid()

if CASE == "started on import":
    broker.start()
"""
MAIN = """
import multiprocessing, os, socket, sys
from urllib.request import ProxyHandler, Request, build_opener

with open("runs", "a") as runs:
    print(os.getppid(), file=runs)
    if runs.tell() > 200:
        sys.exit("the program is restarting itself")

from tasks import CASE, broker, pid

def in_main() -> None: ...

def listeners():
    urls = [f"{name}://127.0.0.1:0" for name in ("mmqp", "phpmq", "tmq", "zbus")]
    listeners = [broker.listen(url) for url in [*urls, "sspq://127.0.0.1:0?queue=q"]]
    with broker:
        for listener in listeners:
            socket.create_connection(listener.address, 60).close()
        get("http://%s:%d/" % listeners[3].address, b"hello", {"cmd": "pub", "mq": "q"})
        print(len(listeners), "listeners")

def get(url, data=None, headers={}):
    return build_opener(ProxyHandler({})).open(Request(url, data, headers), timeout=60).read()

def dashboard():
    import threading, uvicorn, embedq.web
    server = socket.create_server(("127.0.0.1", 0))
    config = uvicorn.Config(embedq.web.app(broker, auth="none"), log_level="warning")
    threading.Thread(target=uvicorn.Server(config).run, args=([server],), daemon=True).start()
    pid.enqueue()
    for path in ("", "jobs", "schedules", "workers", "static/dashboard.css", "metrics"):
        print(path, b"tasks.pid" in get("http://%s:%d/" % server.getsockname() + path))

def work():
    if not broker.running:
        broker.start()
    handle = pid.enqueue()
    try:
        broker.join()
        print("in a worker:", handle.result() != os.getpid())
    finally:
        print("calls:", len(broker.jobs.list()))
        broker.stop()

if __name__ == "__main__":
    if CASE not in ("no freeze_support", "opened early"):
        multiprocessing.freeze_support()
    if CASE == "job in main":
        broker.job(in_main, pool="process")
    {"listeners": listeners, "dashboard": dashboard}.get(CASE, work)()
"""


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    folder = tmp_path_factory.mktemp("build")
    (folder / "tasks.py").write_text(TASKS)
    (folder / "main.py").write_text(MAIN)
    done = processes.run(
        [PYTHON, "-m", "PyInstaller", "main.py"],
        cwd=folder,
        env={**os.environ, "PYINSTALLER_CONFIG_DIR": str(folder / "cache")},
        capture_output=True,
        text=True,
        timeout=260,
    )
    assert done.returncode == 0, done.stderr
    return folder / "dist" / "main" / "main"


@pytest.fixture
def run(program, tmp_path):
    def run(case):
        variables = {**os.environ, "CASE": case}
        return processes.run(
            [program], cwd=tmp_path, env=variables, capture_output=True, text=True
        )

    return run


def test_every_protocol_listens(run):
    done = run("listeners")
    assert (done.returncode, done.stdout) == (0, "5 listeners\n"), done.stderr


def test_dashboard_serves_its_pages_and_files(run):
    done = run("dashboard")
    assert done.returncode == 0, done.stderr
    assert "jobs True" in done.stdout


@pytest.mark.parametrize("case", ["started in main", "started on import"])
def test_process_pool_runs_a_job(run, case):
    done = run(case)
    assert (done.stdout, done.stderr) == ("in a worker: True\ncalls: 1\n", "")


@pytest.mark.parametrize("case", ["no freeze_support", "opened early"])
def test_missing_freeze_support_is_an_error_without_recursion(run, tmp_path, case):
    done = run(case)
    assert (done.returncode, done.stdout) == (1, "calls: 1\n"), done.stderr
    assert "freeze_support()" in done.stderr.partition("QueueError: ")[2]
    parents = set((tmp_path / "runs").read_text().split())
    assert len(parents) == 2  # this test and the program


@pytest.mark.parametrize(
    ("case", "error"),
    [("job in main", "main script of a frozen program"), ("sidecar", "cannot start a sidecar")],
)
def test_unsupported_use_names_its_cause(run, case, error):
    done = run(case)
    assert done.returncode == 1
    assert error in done.stderr
