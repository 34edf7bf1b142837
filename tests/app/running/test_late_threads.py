"""Brokers keep working while a non-daemon thread outlives the main thread."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from embedq import Broker, EmbedqError
from embedq.support.executors import ThreadPool, add_fallback_executor
from tests.processes import TIMEOUT_S, kill_after, line_of, run

STARTS_LATE_THREADS = not (3, 12) <= sys.version_info < (3, 12, 3)
needs_late_threads = pytest.mark.skipif(
    not STARTS_LATE_THREADS, reason="only on a Python that starts threads during its exit"
)

SHOP = """
import asyncio, socket, sqlite3, sys
from embedq import Broker, step
from embedq.outbox.transfer import BATCH_ROWS

broker = Broker(sys.argv[1])
broker.outbox(lambda: sqlite3.connect("shop.db")).create_table()

@broker.job
def in_thread():
    return 1

@broker.job(pool="process", concurrency=1)
def in_process():
    return 2

@broker.job(at_most_once=True)
async def in_task():
    return 3

@broker.job
async def with_steps():
    return sum(await asyncio.gather(*[asyncio.to_thread(step, x, lambda: 2) for x in "ab"]))

def serve():
    if not broker.running:
        broker.start()
    handles = [job.enqueue() for job in (in_thread, in_process, in_task, with_steps)]
    assert [handle.result() for handle in handles] == [1, 2, 3, 4]
    orders = broker.queue("orders", bytes)
    listener = broker.listen("sspq://127.0.0.1:0?queue=orders")
    with socket.create_connection(listener.address) as client:
        client.sendall(bytes.fromhex("55995e0300000003") + b"tea")
        assert orders.get(None).body == b"tea"
    with sqlite3.connect("shop.db") as db:
        orders.put_many([b"coffee"] * BATCH_ROWS, transaction=db)
    assert orders.get(None).body == b"coffee"
    print("serving", flush=True)
    sys.stdin.read()
"""
LATE = """
import threading

def work():
    threading.main_thread().join()
    {}

threading.Thread(target=work).start()
"""
START = "import shop; shop.broker.start(); shop.broker.wait_until_served()\n"
#: Python joins an executor's threads before it marks the main thread as ended.
IN_EXECUTOR = """
import contextlib, time
from concurrent.futures import ThreadPoolExecutor

def work():
    with contextlib.suppress(RuntimeError):
        while executor.submit(int):
            time.sleep(0.01)
    shop.serve()

executor = ThreadPoolExecutor(1)
executor.submit(work).add_done_callback(lambda future: future.result())
"""
#: Makes every version of Python behave like 3.12.1.
REFUSE_THREADS = """
import threading

def start(thread, start=threading.Thread.start):
    if not threading.main_thread().is_alive():
        raise RuntimeError("can't create new thread at interpreter shutdown")
    start(thread)

threading.Thread.start = start
"""


@contextmanager
def serving(folder, script, location):
    """Run a script, which must exit when its input ends. Yield the file of its error output."""
    (folder / "shop.py").write_text(SHOP)
    command, log = [sys.executable, "-c", script, str(location)], folder / "log.txt"
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "start_new_session": True}
    with (
        log.open("w") as errors,
        subprocess.Popen(command, cwd=folder, stderr=errors, text=True, **options) as process,
    ):
        assert line_of(process) == "serving\n", log.read_text()
        with kill_after(process, TIMEOUT_S):
            yield log
            process.communicate()
    assert process.returncode == 0


@pytest.mark.slow
@needs_late_threads
@pytest.mark.parametrize(
    "script",
    [
        pytest.param(LATE.format("import shop; shop.serve()"), id="new broker"),
        pytest.param(START + LATE.format("shop.serve()"), id="running broker"),
        pytest.param(START + IN_EXECUTOR, id="thread of an executor"),
    ],
)
def test_host_serves_until_the_last_thread_ends(tmp_path, location, script):
    with serving(tmp_path, script, location) as log, Broker(location, role="client") as client:
        queue = client.queue("events")
        queue.put("other")
        assert queue.stats().length == 1
        assert queue.get(TIMEOUT_S).body == "other"
        assert log.read_text() == ""
    assert "Traceback" not in log.read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "call"),
    [
        ("", "broker.queue('q').put(1)"),
        ("broker.wait_until_served(); broker.queue('q').consumer(lambda _: 0)", "broker.start()"),
        ("broker.start()", "broker.listen('sspq://127.0.0.1:0?queue=q')"),
        ("import asyncio", "asyncio.new_event_loop().run_until_complete(broker.__aenter__())"),
    ],
)
def test_error_says_to_join_the_thread_if_python_starts_no_threads(location, before, call):
    script = f"import embedq; broker = embedq.Broker({str(location)!r}); {before}"
    command = [sys.executable, "-c", script + REFUSE_THREADS + LATE.format(call)]
    ended = run(command, capture_output=True, text=True)
    assert "Thread.join()" in ended.stderr


@pytest.mark.slow
@needs_late_threads
def test_worker_process_does_not_repeat_an_unguarded_script_that_has_ended(tmp_path):
    script = """
from embedq import Broker

print(__name__, flush=True)
broker = Broker("q.db")

def handle(body):
    pass

def consume():
    broker.queue("q").consumer(pool="process", concurrency=1)(handle)
    broker.start()
"""
    (tmp_path / "app.py").write_text(script + LATE.format("consume()"))
    ended = run([sys.executable, "app.py"], cwd=tmp_path, capture_output=True, text=True)
    assert ended.stdout == "__main__\n"
    assert "InvalidOption" in ended.stderr


@pytest.mark.slow
@needs_late_threads
@pytest.mark.parametrize(
    "late",
    [LATE.format("begin()"), IN_EXECUTOR.replace("shop.serve", "begin")],
    ids=["thread", "thread of an executor"],
)
def test_exit_waits_for_a_running_call_and_refuses_further_calls(late):
    script = """
import atexit, contextlib, threading, time
from embedq import Broker
from embedq.support import executors

executors._EXIT_WAIT_S = 3600
pool, began, exiting = executors.ThreadPool(1, "test"), threading.Event(), threading.Event()
atexit.register(lambda: (print("exit"), exiting.set()))

def call():
    threading.Thread(target=threading.Event().wait).start()  # inherits the daemon flag
    began.set()
    with contextlib.suppress(RuntimeError):
        while pool.submit(int):
            time.sleep(0.01)
    exiting.wait()
    time.sleep(0.2)
    print("finished")

def begin():
    pool.submit(call)
    began.wait()
"""
    ended = run([sys.executable, "-c", script + late], capture_output=True, text=True)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "exit\nfinished\n", "")


#: A handler's call begins after the main thread has ended, and still runs at exit.
CALL_AT_EXIT = """
import asyncio, sys, threading, time
from embedq import Broker, RetryPolicy
from embedq.support import executors

executors._EXIT_WAIT_S = 3600
broker, began = Broker(sys.argv[1], grace=0), threading.Event()
reports = broker.queue("reports", str, retry=RetryPolicy(max_attempts=2))

def long_call():
    began.set()
    while broker.running:
        time.sleep(0.01)
    time.sleep(0.2)
    print("finished", broker.running)

@reports.consumer
async def report(body):
    await asyncio.to_thread(long_call)

def work():
    threading.main_thread().join()
    reports.put("long")
    began.wait()

broker.start()
threading.Thread(target=work).start()
"""


@pytest.mark.slow
@needs_late_threads
def test_consumers_have_stopped_while_the_exit_waits_for_a_call(path):
    ended = run([sys.executable, "-c", CALL_AT_EXIT, path], capture_output=True, text=True)
    assert (ended.returncode, ended.stdout) == (0, "finished False\n")
    [warning] = ended.stderr.splitlines()
    assert "1 message still queued" in warning
    with Broker(path) as broker:
        reports = broker.queue("reports", str)
        assert (reports.dead.list(), [each.body for each in reports.peek(2)]) == ([], [b"long"])


@pytest.mark.slow
@needs_late_threads
def test_endless_call_does_not_prevent_the_exit():
    script = "from embedq import Broker; from embedq.support.executors import ThreadPool"
    script += LATE.format("ThreadPool(1, 'test').submit(threading.Event().wait)")
    ended = run([sys.executable, "-c", script], capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "")


@pytest.mark.slow
def test_open_broker_without_consumers_starts_if_python_starts_no_threads(path):
    script = f"import embedq; broker = embedq.Broker({str(path)!r}); broker.wait_until_served()"
    script += REFUSE_THREADS + LATE.format("broker.start(); print('started')")
    ended = run([sys.executable, "-c", script], capture_output=True, text=True)
    assert ended.stdout == "started\n", ended.stderr


@pytest.mark.slow
@pytest.mark.parametrize("has_thread", [True, False])
def test_server_that_cannot_start_is_reported_only_while_a_thread_lives(path, has_thread):
    script = "import atexit, embedq.node.host; embedq.node.host.SERVE_DELAY_S = 3600\n"
    script += f"broker = embedq.Broker({str(path)!r}); broker.queue('q').put(0)" + REFUSE_THREADS
    if has_thread:
        script += LATE.format("broker.wait_until_served()")
    else:
        script += "atexit.register(broker.wait_until_served)"
    ended = run([sys.executable, "-c", script], capture_output=True, text=True)
    assert ("Thread.join()" in ended.stderr) == has_thread
    assert "Traceback" not in ended.stderr


@pytest.mark.parametrize("ending", ["interpreter shutdown", "shutdown"])
def test_error_of_a_start_hook_is_not_changed(path, ending):
    broker, message = Broker(path), f"cannot schedule new futures after {ending}"
    broker.queue("q").consumer(lambda _: None)

    @broker.on_worker_start
    def fail():
        raise RuntimeError(message)

    with pytest.raises(RuntimeError) as raised:
        broker.start()
    broker.stop()
    assert raised.value.args == (message,)


def test_loop_uses_a_later_patch_of_its_class(monkeypatch):
    with closing(asyncio.new_event_loop()) as loop:
        add_fallback_executor(loop)
        monkeypatch.setattr(asyncio.BaseEventLoop, "run_in_executor", lambda *args: args)
        assert loop.run_in_executor(None, int) == (loop, None, int)


def test_fallback_does_not_bypass_the_default_executor_of_the_application(monkeypatch):
    monkeypatch.setattr("concurrent.futures.thread._shutdown", True)
    monkeypatch.setattr("embedq.support.executors.is_exit_delayed", lambda: True)
    with closing(asyncio.new_event_loop()) as loop:
        add_fallback_executor(loop)
        assert loop.run_until_complete(asyncio.to_thread(int)) == 0
        loop.set_default_executor(ThreadPoolExecutor(1))
        with pytest.raises(RuntimeError):
            loop.run_in_executor(None, int)


@pytest.mark.slow
@needs_late_threads  # Otherwise the host has standby threads, and answers.
def test_client_gets_the_error_of_a_host_that_can_start_no_threads(tmp_path, path):
    script = "import embedq, sys; broker = embedq.Broker(sys.argv[1]); broker.wait_until_served()"
    script += "; embedq.Broker(sys.argv[1]).queue('q').put(0)"  # starts the writer thread
    script += REFUSE_THREADS + LATE.format("print('serving', flush=True); sys.stdin.read()")
    with (
        serving(tmp_path, script, path),
        pytest.raises(EmbedqError, match=r"Thread\.join\(\)"),
        Broker(path, role="client") as client,
    ):
        client.queue("q").put(1)


@pytest.mark.parametrize("cancel", [False, True])
def test_pool_of_one_thread_keeps_the_order_when_the_main_thread_ends(monkeypatch, cancel):
    pool, calls, release = ThreadPool(1, "test"), [], threading.Event()
    began = threading.Event()
    first = pool.submit(lambda: (began.set(), release.wait(TIMEOUT_S), calls.append(0)))
    assert began.wait(TIMEOUT_S)
    monkeypatch.setattr("concurrent.futures.thread._shutdown", True)
    monkeypatch.setattr("embedq.support.executors.is_exit_delayed", lambda: True)
    for number in (1, 2, 3):
        pool.submit(calls.append, number)
    failed = pool.submit(int, "x")
    pool.shutdown(wait=False, cancel_futures=cancel)
    release.set()
    pool.shutdown()
    assert first.done()
    if cancel:
        assert (calls, failed.cancelled()) == ([0], True)
    else:
        assert (calls, type(failed.exception(0))) == ([0, 1, 2, 3], ValueError)
    with pytest.raises(RuntimeError):
        pool.submit(int)
