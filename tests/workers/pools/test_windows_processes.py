"""Console events, the job object and process trees, without the tests' emulation of signals."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from embedq import Broker
from embedq.platform.processes import exit_status, process_exists, process_table
from tests import processes
from tests.checkout import ROOT
from tests.platforms import windows_only
from tests.workers.process_app import HEAD, App, records, until

pytestmark = [windows_only, pytest.mark.slow, pytest.mark.essential]

CHILD = """
import subprocess

def start_child():
    child = subprocess.Popen([sys.executable, "-S", "-c", "import time; time.sleep(600)"])
    note(os.getpid(), child.pid)
"""
CTRL_C = """
import logging
jobs = broker.queue("jobs")

@jobs.consumer(pool="process", concurrency=2)
def work(delivery: Delivery):
    note("start")
    while not (FOLDER / "draining").exists():
        time.sleep(0.01)
    note("end")

def press_ctrl_c():
    while not (FOLDER / "press").exists():
        time.sleep(0.01)
    assert ctypes.windll.kernel32.GenerateConsoleCtrlEvent(signal.CTRL_C_EVENT, 0)

@broker.on_worker_start
def started():
    assert "windows_signals" not in sys.modules
    if is_worker():
        note("ready")

if __name__ == "__main__":
    ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)  # A test runner may disable Ctrl-C.
    logging.basicConfig(level=logging.INFO)
    broker.on("drain_started", lambda _: (FOLDER / "draining").touch())
    threading.Thread(target=press_ctrl_c).start()
    jobs.put(1)
    broker.run()
"""


@contextmanager
def in_new_console(folder, source):
    (folder / "app.py").write_text(HEAD + source)
    with (
        (folder / "log").open("wb") as log,
        subprocess.Popen(
            [sys.executable, "app.py"],
            cwd=folder,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            creationflags=subprocess.CREATE_NEW_CONSOLE,
            startupinfo=subprocess.STARTUPINFO(dwFlags=subprocess.STARTF_USESHOWWINDOW),  # hidden
        ) as program,
    ):
        try:
            yield program
        finally:
            processes.kill(program)


def test_ctrl_c_drains_a_busy_and_an_idle_worker(tmp_path):
    with in_new_console(tmp_path, CTRL_C) as program:
        until(lambda: len(records(tmp_path)) == 3 or program.poll() is not None)
        (tmp_path / "press").touch()
        code = program.wait(processes.TIMEOUT_S)
    log = (tmp_path / "log").read_text()
    assert code == 0, log
    assert sorted(records(tmp_path)) == [["end"], ["ready"], ["ready"], ["start"]]
    assert "draining (SIGINT)" in log
    assert "1 finished, 0 released, 0 stuck" in log
    assert "Traceback" not in log
    with Broker(tmp_path / "app.db") as broker:
        assert broker.queue("jobs").stats().stored == 0


def test_blocked_worker_and_its_subprocess_end_with_the_application(tmp_path):
    source = """
from embedq.workers.child.worker_process import Worker
Worker._monitor_parent = lambda _: None  # leaves only the job object

@broker.queue("jobs").consumer(pool="process")
def work():
    start_child()
    threading.Event().wait()

if __name__ == "__main__":
    broker.queue("jobs").put(1)
    (FOLDER / "pid").write_text(str(os.getpid()))
    broker.run()
"""
    with in_new_console(tmp_path, CHILD + source):
        until(lambda: records(tmp_path))
        pids = [int(pid) for pid in records(tmp_path)[0]]
        assert all(map(process_exists, pids))
        os.kill(int((tmp_path / "pid").read_text()), 9)
        until(lambda: not any(map(process_exists, pids)))


def test_timeout_kills_a_blocked_worker_with_its_subprocess(tmp_path):
    source = """
broker.on_worker_start(lambda: (FOLDER / "out").exists() or not is_worker() or start_child())

@broker.queue("jobs", max_attempts=1).consumer(pool="process", timeout=0.1)
def work():
    while True:
        try:
            threading.Event().wait()
        except BaseException:
            pass
"""
    with App(tmp_path, CHILD + source) as app:
        app.put("jobs", 1)
        until(lambda: app.dead_letters("jobs"))
        assert app.dead_letters("jobs")[0].attempts[0].error.type == "Timeout"
        until(lambda: not any(process_exists(int(pid)) for pid in app.records()[0]))


def test_recycled_worker_exits_in_order(tmp_path):
    source = """
@broker.queue("jobs").consumer(pool="process", max_messages=1)
def work():
    note(os.getpid())

broker.on_worker_stop(lambda: note(os.getpid()))
"""
    with App(tmp_path, source) as app:
        app.put("jobs", 1)
        until(lambda: app.records() and int(app.records()[0][0]) not in app.pids)
        handled, stopped = app.records()
        assert handled == stopped
        assert app.events("worker_recycled")
        assert not app.events("worker_died")


def test_drain_lets_a_wait_in_multiprocessing_finish(tmp_path):
    source = """
import multiprocessing.connection

@broker.queue("jobs").consumer(pool="process")
def work():
    stop, (reader, writer) = signal.getsignal(signal.SIGTERM), multiprocessing.Pipe()
    signal.signal(signal.SIGTERM, lambda *args: (stop(*args), note("signalled")))

    def terminate():
        from embedq.platform import signals
        from embedq.platform.windows import signals as implementation
        real = implementation.signal_main_thread
        implementation.signal_main_thread = lambda *a, **k: (real(*a, **k), writer.send("end"))
        main = threading.main_thread().ident
        while sys._current_frames()[main].f_code.co_name != "_exhaustive_wait":
            time.sleep(0.01)
        signals.send_signal([os.getpid()], signal.SIGTERM)

    threading.Thread(target=terminate).start()
    try:
        note(multiprocessing.connection.wait([reader])[0].recv())
    except InterruptedError:
        note("interrupted")
"""
    with App(tmp_path, source) as app:
        app.put("jobs", 1)
        until(lambda: len(app.records()) == 2)
        assert sorted(app.records()) == [["end"], ["signalled"]]


def test_exited_process_with_an_open_handle_is_gone():
    with subprocess.Popen([sys.executable, "-S", "-c", "raise SystemExit(-1)"]) as child:
        child.wait()
        assert not process_exists(child.pid)
        assert child.pid not in {each.pid for each in process_table()}
    assert exit_status(0xFFFFFFFF) > 0  # not a signal
