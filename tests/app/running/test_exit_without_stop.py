"""The exit of a process stops its consumers as `stop()` does, and leaves its database open."""

import multiprocessing
import os
import sys
from contextlib import ExitStack

import pytest

from embedq import Broker
from tests.app.harness import ROOT
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import run

pytestmark = pytest.mark.slow
needs_late_threads = pytest.mark.skipif(
    (3, 12) <= sys.version_info < (3, 12, 3),
    reason="only on a Python that starts threads during its exit",
)
every_role = pytest.mark.parametrize("role", ["host", "client"])


@pytest.fixture
def run_program(tmp_path):
    """Return a function that runs a scenario, and returns its output and its jobs."""

    def run_scenario(scenario, location, role="host", *, warnings=0):
        program = ROOT / "tests/app/exiting_program.py"
        command = [sys.executable, program, scenario, os.fspath(location), role]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), *sys.path])}
        with ExitStack() as stack:
            broker = Broker(location)
            stack.callback(broker.stop)
            if role == "client":
                broker.wait_until_served()
            done = run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
            assert done.returncode == 0, done.stderr
            assert done.stderr.count("needs an executor") == warnings, done.stderr
            assert warnings or "Traceback" not in done.stderr, done.stderr
            jobs = sorted((job.name, job.state, len(job.failures)) for job in broker.jobs.list())
        return done.stdout.splitlines(), jobs

    return run_scenario


def drained(name, queued):
    """Return the jobs of `name` if its running call has finished and no other has started."""
    return [(name, "queued", 0)] * queued + [(name, "succeeded", 0)]


@needs_late_threads
@every_role
def test_running_calls_finish_and_an_exit_handler_enqueues(run_program, location, role):
    output, jobs = run_program("drain", location, role)
    assert output == ["stop hook"]
    assert jobs == drained("process", 2) + drained("task", 2) + drained("thread", 2)


@needs_late_threads
def test_consumers_stop_after_the_last_thread_and_before_exit_handlers(run_program, path):
    output, jobs = run_program("drain_after_thread", path)
    assert output == ["7", "stop hook", "running: False"]
    assert jobs == drained("quick", 0) + drained("task", 1)


@needs_late_threads
def test_server_does_not_wait_for_other_threads(run_program, path):
    output, jobs = run_program("drain_in_server", path)
    assert (output, jobs) == (["stop hook", "running: False True"], drained("thread", 2))


@needs_late_threads
def test_command_waits_for_threads_except_those_of_its_start_hooks(run_program, path):
    output, jobs = run_program("drain_in_command", path)
    assert (output, jobs) == (["7", "stop hook"], drained("quick", 0) + drained("thread", 1))


@needs_late_threads
@pytest.mark.parametrize("pool", ["thread", "process", "late"])
@pytest.mark.parametrize("method", multiprocessing.get_all_start_methods())
def test_child_of_multiprocessing_drains_after_its_threads(
    run_program, path, monkeypatch, method, pool
):
    monkeypatch.setenv("CHILD", f"{method} {pool}")
    output, jobs = run_program("child_with_thread", path)
    assert (output, jobs) == (["7", "stop hook"], drained("quick", 0) + drained("thread", 1))


def test_child_of_multiprocessing_drains_its_worker_processes(run_program, path):
    assert run_program("drain_in_child", path)[1] == drained("process", 2)


@needs_late_threads
@needs("fork")
def test_exit_of_a_forked_child_leaves_the_consumers_to_its_parent(run_program, path):
    assert run_program("fork", path) == (["draining: False", "stop hook"], drained("thread", 1))


def test_ctrl_c_ends_the_grace_period(run_program, path):
    assert run_program("interrupt", path)[1] == [("thread", "queued", 0)]


def test_drain_needs_no_new_thread(run_program, path):
    assert run_program("no_threads", path) == (["stop hook", "finished: 1"], drained("thread", 1))


def test_exit_does_not_wait_for_an_event_loop_that_has_stopped(run_program, path):
    assert run_program("stopped_loop", path)[1] == [("task", "queued", 0)]


@every_role
def test_waits_for_the_stopped_consumers_raise(run_program, location, role):
    output, jobs = run_program("waits", location, role)
    assert output == ["None", "7", *["refused"] * 5, "TimeoutError"]
    assert jobs == drained("quick", 1)


@every_role
def test_exit_handler_can_use_the_async_calls(run_program, location, role):
    output, jobs = run_program("async_calls", location, role)
    assert output == ["7", *["refused"] * 3]
    assert jobs == drained("quick", 2)


@every_role
def test_listener_stores_its_input_and_closes_before_exit_handlers(run_program, location, role):
    output, _ = run_program("listener", location, role)
    assert output == ["201 stored, 0 cut", "closed: True", "listening: False"]


@needs_late_threads
def test_stop_in_an_exit_handler_returns_the_report_of_the_drain(run_program, path):
    assert run_program("stop_in_exit_handler", path)[0] == ["stop hook", "finished: 1 None"]


@needs_late_threads
def test_exit_handler_can_start_the_broker_again(run_program, path):
    assert run_program("restart", path)[0] == ["7"]


def test_wait_continues_while_another_process_consumes_the_queue(run_program, path):
    worker = Broker(path)
    worker.job(lambda: "elsewhere", name="quick")
    with worker:
        wait_until(worker.workers)
        assert run_program("other_process", path, "client")[0] == ["elsewhere"]


@needs_late_threads
@every_role
def test_refusal_of_an_executor_uses_no_attempt(run_program, location, role):
    output, jobs = run_program("refusals", location, role, warnings=5)
    # Each handler was called once, and a started `at_most_once` call is never repeated.
    assert output == [*["refused"] * 5, "7", "JobFailed", "refused", "refused", "7"]
    assert jobs == [
        ("healthy", "succeeded", 0),
        ("parent", "suspended", 0),
        ("single", "failed", 1),
        ("step", "queued", 0),
        ("task", "queued", 0),
        ("task", "queued", 0),
        ("thread", "queued", 0),
        ("thread", "queued", 0),
        ("waiter", "queued", 0),
    ]
