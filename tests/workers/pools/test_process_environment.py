"""Process pools with subprocesses, forks, a daemonic parent and a deleted working directory."""

import io
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from embedq import DuplicateConsumer
from embedq.platform import process_tree
from tests import processes
from tests.platforms import needs
from tests.workers.process_app import HEAD, App, is_running, records, until

pytestmark = pytest.mark.slow

SUBPROCESSES = """
import shlex, subprocess
COMMAND = f"trap '' TERM; sleep 100 & echo $$ $! >> {shlex.quote(str(FOLDER / 'out'))}; wait"
if is_worker():
    shared = subprocess.Popen(["cat"], stdin=subprocess.PIPE)

@broker.on_worker_stop
def report_shared():
    if is_worker():
        (FOLDER / f"shared-{shared.poll() is None}").touch()

@broker.queue("jobs", max_attempts=1).consumer(pool="process", timeout=0.5)
"""


@pytest.mark.parametrize(
    ("handler", "runs_stop_hooks"),
    [
        ("def work(): subprocess.run(COMMAND, shell=True)", True),
        ("async def work(): await (await asyncio.create_subprocess_shell(COMMAND)).wait()", True),
        ("def work(): os.system(COMMAND)", False),
    ],
)
@needs("a POSIX shell")
def test_timeout_kills_the_subprocesses_of_the_attempt(tmp_path, handler, runs_stop_hooks):
    with App(tmp_path, SUBPROCESSES + handler) as app:
        app.put("jobs", 1)
        until(lambda: app.dead_letters("jobs"))
        (pids,) = app.records()
        until(lambda: not any(is_running(int(pid)) for pid in pids), timeout=20)
        if runs_stop_hooks:  # the subprocess of the import lasts until the worker is replaced
            until(lambda: list(tmp_path.glob("shared-*")), timeout=20)
            assert [each.name for each in tmp_path.glob("shared-*")] == ["shared-True"]


@needs("/bin/ps")
@pytest.mark.skipif(not Path("/bin/ps").exists(), reason="only on systems with /bin/ps")
def test_ps_fallback_finds_descendants(monkeypatch):
    from embedq.platform.posix import processes as posix_processes

    monkeypatch.setattr(posix_processes, "_read_proc", posix_processes._read_ps)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert child.pid in process_tree.descendants([os.getpid()], max_age_s=60)
        assert not process_tree.descendants([child.pid])


@needs("/bin/ps")
@pytest.mark.parametrize(
    ("elapsed", "seconds"), [("441077234-00:18:40", 0), ("00:07", 7), ("2-03:04:05", 183_845)]
)
def test_elapsed_time_of_ps(elapsed, seconds):
    from embedq.platform.posix.processes import _elapsed_s

    assert _elapsed_s(elapsed) == seconds


@needs("fork")
def test_forked_child_of_a_handler_exits_on_sigterm(tmp_path):
    source = """
import multiprocessing

@broker.queue("jobs").consumer(pool="process")
def work():
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(10,))
    child.start()
    child.terminate()
    child.join()
    note(child.exitcode)
"""
    with App(tmp_path, source) as app:
        app.put("jobs", 1, 2, 3)
        app.wait("jobs")
        assert app.records() == [["-15"]] * 3


def test_daemonic_process_runs_a_pool_and_exits_without_stopping_it(tmp_path):
    source = """
import multiprocessing
jobs = broker.queue("jobs")

@jobs.consumer(pool="process")
def work():
    note("handled")

def serve():
    broker.start()
    jobs.put(1)
    while jobs.stats().stored:
        time.sleep(0.01)
    note(multiprocessing.current_process().daemon)

if __name__ == "__main__":
    server = multiprocessing.get_context("spawn").Process(target=serve, daemon=True)
    server.start()
    server.join()
"""
    (tmp_path / "app.py").write_text(HEAD + source)
    processes.run([sys.executable, str(tmp_path / "app.py")], timeout=60, check=True)
    assert records(tmp_path) == [["handled"], ["True"]]


@needs("deletion of a working directory")
def test_worker_is_replaced_after_the_working_directory_is_deleted(tmp_path, monkeypatch):
    source = '@broker.queue("jobs").consumer(pool="process")\ndef work(): note(os.getcwd())'
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    monkeypatch.chdir(tmp_path)
    with App(tmp_path, source) as app:
        until(lambda: app.pids)
        os.chdir(scratch)
        scratch.rmdir()
        os.kill(app.pids[0], signal.SIGKILL)
        app.put("jobs", 1)
        until(app.records)
        assert app.records() == [[str(tmp_path)]]
        with pytest.raises(FileNotFoundError):
            Path.cwd()


@pytest.mark.parametrize("pool", ["thread", "process"])
def test_one_method_of_two_objects_makes_two_consumers(tmp_path, pool):
    source = f"""
class Mailer:
    def __init__(self, name):
        self.name = name

    def send(self):
        note(self.name)
        while len((FOLDER / "out").read_text().split()) < 2:
            time.sleep(0.01)

jobs = broker.queue("jobs")
first = Mailer("a")
for mailer in (first, Mailer("b"), first):
    jobs.consumer(pool={pool!r}, compete=True)(mailer.send)
"""
    with App(tmp_path, source) as app:
        assert len(app.broker.consumers) == 2
        app.put("jobs", 1, 2)
        app.wait("jobs")
        assert sorted(app.records()) == [["a"], ["b"]]
        with pytest.raises(DuplicateConsumer):
            app.module.jobs.consumer(app.module.Mailer("c").send)


@pytest.mark.parametrize(
    ("in_application", "in_handler"),
    [
        ("pass", "os.chdir('other')"),
        ("broker.stats(); os.chdir('other')", "pass"),
        ("broker.override(path='other/q.db')", "pass"),
    ],
)
def test_handler_puts_into_the_database_of_its_application(tmp_path, in_application, in_handler):
    source = f"""
import os
from embedq import Broker

broker = Broker("q.db")
jobs, results = broker.queue("jobs", max_attempts=1), broker.queue("results")

@jobs.consumer(pool="process")
def work():
    {in_handler}
    results.put("done")

if __name__ == "__main__":
    {in_application}
    with broker:
        jobs.put(1)
        jobs.join()
        assert results.get(0).body == "done"
"""
    (tmp_path / "other").mkdir()
    (tmp_path / "app.py").write_text(source)
    processes.run([sys.executable, str(tmp_path / "app.py")], cwd=tmp_path, timeout=60, check=True)


def test_handler_shared_by_two_brokers_uses_the_hooks_and_database_of_each(tmp_path):
    source = """
from embedq import Broker

brokers = {name: Broker(f"{name}.db") for name in "ab"}
started = []

def work():
    for broker in brokers.values():
        broker.queue("results").put(started[0])

for name, broker in brokers.items():
    broker.on_worker_start(lambda name=name: started.append(name))
    broker.queue("jobs", max_attempts=1).consumer(pool="process")(work)

if __name__ == "__main__":
    with brokers["a"], brokers["b"]:
        for name, broker in brokers.items():
            broker.queue("jobs").put(1)
            broker.queue("jobs").join()
            assert [each.queue("results").get(0).body for each in brokers.values()] == [name] * 2
"""
    (tmp_path / "app.py").write_text(source)
    processes.run([sys.executable, str(tmp_path / "app.py")], cwd=tmp_path, timeout=60, check=True)


@pytest.mark.skipif(sys.platform != "linux", reason="only on Linux")
def test_cleanup_spares_a_subprocess_that_directly_precedes_the_attempt():
    command = ["sleep", "60"]
    cleanup = process_tree.SubprocessCleanup()
    with subprocess.Popen(command) as earlier:
        began = time.monotonic()
        cleanup.begin_attempt()
        with subprocess.Popen(command) as own:
            cleanup.terminate(time.monotonic() - began)
            earlier.kill()
            own.kill()
    assert (earlier.returncode, own.returncode) == (-signal.SIGKILL, -signal.SIGTERM)


@pytest.mark.skipif(sys.platform != "linux", reason="only on Linux")
def test_latest_pid_is_unknown_if_its_file_is_masked(monkeypatch):
    from embedq.platform.posix import processes as posix

    monkeypatch.setattr(posix, "open", lambda *_, **__: io.BytesIO(), raising=False)
    with subprocess.Popen(["true"]):
        assert posix.latest_pid() == 0
