"""Which timeouts and aborts replace a worker process, and what a replacement preserves."""

import asyncio
import atexit
import multiprocessing
import os
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress

import pytest

import embedq
from embedq import Batch, Broker, Delivery, Reject, Retry, RetryPolicy, StaleLease, current_job
from embedq.platform.processes import has_exited
from embedq.workers.calling.cancellation_watch import CancellationWatch
from embedq.workers.pools import process_pool, worker_handle
from tests.jobs.deploy import declare_in_worker, deploy, folder
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow

#: It ignores SIGTERM, and runs until the test ends.
TOOL = """
import os, signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
while os.path.exists(sys.argv[1]):
    time.sleep(0.05)
"""
PIPE_READER = """
import pathlib, sys, time
text = sys.stdin.read()
time.sleep(0.5)
pathlib.Path(sys.argv[1]).write_text(text)
"""


def note(name, value=None):
    with (folder() / name).open("a") as file:
        file.write(f"{os.getpid() if value is None else value}\n")


def notes(name):
    path = folder() / name
    return path.read_text().splitlines() if path.exists() else []


def wait_for(name):
    return int(wait_until(lambda: notes(name), 2 * TIMEOUT_S)[0])


def start_tool(name):
    note(name, subprocess.Popen([sys.executable, "-Sc", TOOL, folder() / "running"]).pid)


def work(how: str):
    note("calls", f"{how} {current_job().attempt}")
    if how == "block":
        note("blocked")
        wait_for("never")
    elif how == "fail":
        raise ValueError(how)
    elif how == "reject":
        raise Reject(how)
    elif how == "poll" and current_job().attempt == 1:
        try:
            (folder() / "missing").read_text()
        except FileNotFoundError:
            raise Retry(0) from None
    elif how == "reconnect" and current_job().attempt == 1:
        raise Retry(0) from ConnectionError()
    elif how == "suspend":
        embedq.sleep("pause", "1h")
    elif how == "launch":
        start_tool("launched")
    return os.getpid()


async def async_work(how: str):
    if how == "return":
        return
    if how == "tool":
        start_tool("tool")
    with suppress(asyncio.CancelledError):
        note("blocked")
        await asyncio.Event().wait()
    if how == "ignore":
        await asyncio.Event().wait()


def convert(how: str):
    if how != "no tool":
        start_tool("tool")
    note("blocked")
    wait_for("cancelled")
    if how == "step":
        with suppress(StaleLease):
            embedq.step("step", int)
    elif how == "wait":
        embedq.sleep("pause", "1h")
    elif how == "token":
        wait_until(lambda: current_job().cancelled)
    else:
        current_job().progress(1)


def consume(how: str, delivery: Delivery):
    note("pids")
    if how == "block":
        wait_for("never")
    getattr(delivery, how)()


def consume_batch(batch: Batch[str]):
    note("pids")
    if batch[0] == "block":
        wait_for("never")
    getattr(batch, batch[0])(0)


def count_tools():
    return sum(not has_exited(int(pid)) for pid in notes("shared tools"))


def on_start():
    note("hooks", f"start with {count_tools()} tools")
    start_tool("shared tools")
    atexit.register(lambda: note("hooks", f"exit with {count_tools()} tools"))
    if notes("needs pipe"):
        reader, writer = os.pipe()  # The writer is closed when the worker exits.
        subprocess.Popen([sys.executable, "-Sc", PIPE_READER, folder() / "piped"], stdin=reader)
        os.write(writer, b"7")
    if notes("needs thread"):
        threading.Thread(target=wait_for, args=["finish"]).start()


def on_stop():
    wait_for("may stop")
    note("hooks", f"stop with {count_tools()} tools")


def declare(broker, has_hooks, options):
    options = {"pool": "process", "retry": RetryPolicy(1), **options}
    if has_hooks and multiprocessing.parent_process():
        broker.on_worker_start(on_start)
        broker.on_worker_stop(on_stop)
    if handler := options.pop("handler", None):
        return broker.queue("q", str).consumer(**options)(handler)
    options = {"queue": "q", "interruptible": True, **options}
    functions = {"work": work, "other": work, "async": async_work, "convert": convert}
    return {name: broker.job(each, name=name, **options) for name, each in functions.items()}


@pytest.fixture
def start(job_folder, monkeypatch):
    """A function that starts a broker, and returns it and its jobs. No worker may crash."""
    for name in ("ESCALATION_S", "EXIT_S"):  # A slow machine must not cause a replacement.
        monkeypatch.setattr(worker_handle, name, TIMEOUT_S)
    monkeypatch.setattr(process_pool, "_SUBPROCESS_EXIT_S", 0.1)
    deaths = []
    note("running")
    with ExitStack() as stack:
        stack.callback((job_folder / "running").unlink)

        def run(*, host=None, has_hooks=False, **options):
            if host is not None:
                stack.callback(host.stop)
                host.wait_until_served()
            broker, jobs = deploy(declare, has_hooks, options)
            broker.on("worker_died", deaths.append)
            broker.on("worker_recycled", lambda event: note("recycled", event.fields["pid"]))
            return stack.enter_context(broker), jobs

        yield run
        note("may stop")
        note("finish")
    assert not deaths


@pytest.fixture
def no_signal(monkeypatch):
    """Make a call end before its pool notices the cancellation."""
    monkeypatch.setattr(CancellationWatch, "is_cancelled", lambda _: False)


def abort(handle):
    pid = wait_for("blocked")
    assert handle.cancel(force=True)
    note("cancelled")
    return pid


def next_pid(jobs):
    return jobs["other"].enqueue("return").result(TIMEOUT_S)


def test_calls_after_an_abort_keep_their_order_and_attempts(job_location, start):
    broker, jobs = start(prefetch=20, retry=RetryPolicy(5))
    names = [*map(str, range(40)), "block", *map(str, range(40, 60))]
    handles = list(broker.jobs.enqueue_many([jobs["work"].call(each) for each in names]))
    pid = abort(handles.pop(40))
    assert [each.result(TIMEOUT_S) == pid for each in handles] == [True] * 40 + [False] * 20
    assert notes("calls") == [f"{each} 1" for each in names]
    assert wait_for("recycled") == pid


@pytest.mark.parametrize("name", ["work", "async"])
def test_calls_after_a_timeout_keep_their_order_and_attempts(job_location, start, name):
    broker, jobs = start(prefetch=20, retry=RetryPolicy(5))
    calls = [jobs["work"].call(str(each)) for each in range(60)]
    calls.insert(40, jobs[name].using(timeout=0.1, max_attempts=1).call("block"))
    handles = list(broker.jobs.enqueue_many(calls))
    timed_out, pid = handles.pop(40), wait_for("blocked")
    assert [each.result(TIMEOUT_S) == pid for each in handles] == [True] * 40 + [False] * 20
    assert [each for each in notes("calls") if each != "block 1"] == [f"{n} 1" for n in range(60)]
    assert timed_out.status().error.type == "Timeout"
    assert wait_for("recycled") == pid


@pytest.mark.parametrize("options", [{"handler": consume}, {"handler": consume_batch, "batch": 1}])
def test_timeout_of_a_consumer_replaces_the_process(start, options):
    broker, _ = start(timeout=1, **options)
    broker.queue("q").put_many(["reject", "block", "reject", "ack"])
    wait_until(lambda: len(notes("pids")) == 4)
    first, _, second, _ = pids = notes("pids")
    assert pids == [first, first, second, second]
    assert first != second


def test_only_a_failure_before_the_next_success_replaces_after_a_cancelled_task(start):
    _, jobs = start(retry=RetryPolicy(2, base=0))
    pid = next_pid(jobs)
    for calls, is_replaced in [
        (["other poll"], False),
        (["async return", "work fail"], False),
        (["other reconnect"], True),
        (["other return", "work suspend", "other reject"], True),
    ]:
        abort(jobs["async"].enqueue("block"))
        (folder() / "blocked").unlink()
        handles = [jobs[name].enqueue(how) for name, how in map(str.split, calls)]
        wait_until(lambda: handles[-1].status().finished)  # noqa: B023
        previous, pid = pid, next_pid(jobs)
        assert (pid != previous) == is_replaced, calls


@pytest.mark.parametrize("name", ["async", "convert"])
def test_other_abort_keeps_the_process_until_a_failure(start, request, name):
    if name == "convert":
        request.getfixturevalue("no_signal")
    _, jobs = start()
    pid = abort(jobs[name].enqueue("no tool"))
    assert next_pid(jobs) == pid
    jobs["work"].enqueue("fail")
    assert next_pid(jobs) != pid


def test_abort_of_an_async_job_with_a_subprocess_replaces_the_process(start):
    _, jobs = start()
    assert abort(jobs["async"].enqueue("tool")) != next_pid(jobs)
    wait_until(lambda: has_exited(wait_for("tool")))


@pytest.mark.parametrize(
    ("how", "role"),
    [("step", "client"), ("progress", "host"), ("wait", "host"), ("token", "host")],
)
def test_subprocess_ends_if_the_call_ends_before_the_signal(
    job_location, no_signal, start, how, role
):
    host = None
    if role == "client":
        host = Broker(job_location, role="host", durability="normal")
    _, jobs = start(host=host)
    assert abort(jobs["convert"].enqueue(how)) != next_pid(jobs)
    wait_until(lambda: has_exited(wait_for("tool")))


@pytest.mark.parametrize("cause", ["purge", "cleanup", "not interruptible"])
def test_subprocess_outlives_a_call_that_was_not_aborted(start, cause):
    broker, jobs = start(interruptible=cause != "not interruptible")
    handle = jobs["convert"].enqueue("wait" if cause == "cleanup" else "progress")
    pid = wait_for("blocked")
    if cause == "purge":
        broker.queue("q").purge()
    elif cause == "cleanup":
        handle.cancel(cleanup=True)
    else:
        handle.cancel(force=True)
    note("cancelled")
    assert next_pid(jobs) == pid
    assert not has_exited(wait_for("tool"))


def test_replacement_ends_only_the_subprocesses_of_the_start_up(start):
    note("may stop")
    _, jobs = start(has_hooks=True)
    jobs["other"].enqueue("launch").result(TIMEOUT_S)
    jobs["work"].using(timeout=0.1).enqueue("block")
    next_pid(jobs)
    first = ["start with 0 tools", "stop with 1 tools", "exit with 1 tools"]
    assert notes("hooks") == [*first, "start with 0 tools"]
    assert not has_exited(wait_for("launched"))


def test_subprocess_of_the_start_up_can_finish_its_input(start, monkeypatch):
    monkeypatch.setattr(process_pool, "_SUBPROCESS_EXIT_S", TIMEOUT_S)
    note("may stop")
    note("needs pipe")
    _, jobs = start(has_hooks=True)
    abort(jobs["work"].enqueue("block"))
    assert wait_for("piped") == 7


def test_ignored_abort_also_ends_the_subprocesses_of_the_start_up(start, monkeypatch):
    monkeypatch.setattr(worker_handle, "ESCALATION_S", 0.5)
    note("may stop")
    _, jobs = start(has_hooks=True)
    assert abort(jobs["async"].enqueue("ignore")) != next_pid(jobs)
    assert notes("hooks")[-1] == "start with 0 tools"


def test_successor_waits_for_a_slow_stop_hook_but_not_for_a_thread(start, monkeypatch):
    monkeypatch.setattr(worker_handle, "EXIT_S", 0.05)
    note("needs thread")
    broker, jobs = start(has_hooks=True)
    pid = abort(jobs["work"].enqueue("block"))
    (worker,) = broker._runner.pools[0]._workers
    wait_until(lambda: worker.state is worker_handle.State.LINGERING)
    assert worker.holds_slot
    note("may stop")
    assert next_pid(jobs) != pid
    assert notes("hooks") == ["start with 0 tools", "stop with 1 tools", "start with 0 tools"]
    assert not has_exited(pid)


def test_blocked_stop_hook_is_killed_without_a_backoff(start, monkeypatch):
    monkeypatch.setattr(worker_handle, "EXIT_S", 0.05)
    monkeypatch.setattr(process_pool.ProcessPool, "_exit_grace_s", 0.2)
    monkeypatch.setattr(process_pool, "_RESTART_BACKOFF_S", (3600, 3600))
    _, jobs = start(has_hooks=True)
    for _ in range(2):
        abort(jobs["work"].enqueue("block"))
        (folder() / "blocked").unlink()
    next_pid(jobs)
    assert notes("hooks") == ["start with 0 tools"] * 3


WORKER = declare_in_worker()
