"""A call that stores no attempt limit follows the retry policy of its job, in any queue."""

import os
import signal
import sys
import threading

import pytest

from embedq import Broker, JobFailed, RetryPolicy, current_job
from embedq.testing import Crash, Sandbox
from tests import processes
from tests.cli.conftest import Command
from tests.jobs.deploy import declare_in_worker, deploy, folder
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


def policy(attempts):
    return RetryPolicy(max_attempts=attempts, base=0.001, cap=0.001)


def fails():
    raise OSError("down")


async def fails_async():
    fails()


def times_out():
    current_job().cancelled.wait(TIMEOUT_S)


def simulates_crash():
    raise Crash


def kills_its_process():
    with (folder() / "starts").open("a") as file:
        file.write("x")
    os.kill(os.getpid(), signal.SIGKILL)


def declare(broker, function, limits, options):
    """Declare one job per attempt limit. None declares a job without a retry policy."""
    for limit in limits:
        retry = limit and policy(limit)
        broker.job(function, name=f"job{limit}", queue="q", retry=retry, **options)


def put_call(broker, name, queue="q", **options):
    """Store a call as a network client does."""
    return broker.get_job(broker.queue(queue).put({"job": name}, **options).id)


def attempts_until_failure(handle):
    with pytest.raises(JobFailed):
        handle.result(TIMEOUT_S)
    return handle.status().attempts


@pytest.mark.parametrize(
    ("function", "options"),
    [
        (fails, {}),
        (fails_async, {}),
        (times_out, {"timeout": 0.01}),
        pytest.param(fails, {"pool": "process"}, marks=pytest.mark.slow),
        pytest.param(times_out, {"pool": "process", "timeout": 0.01}, marks=pytest.mark.slow),
    ],
)
def test_failures_and_timeouts(job_folder, caplog, function, options):
    broker, _ = deploy(declare, function, (1, 7), options)
    with broker:
        broker.queue("q")
        for limit in (1, 7):
            handle = put_call(broker, f"job{limit}")
            assert attempts_until_failure(handle) == limit
            assert f"attempt {limit} of {limit} failed" in handle.status().reason
            line = f"job{limit} failed attempt 1 of {limit} "
            wait_until(lambda line=line: line in caplog.text)


@pytest.mark.slow
def test_crash_of_a_worker_process(job_folder):
    broker, _ = deploy(declare, kills_its_process, (1, 7), {"pool": "process"})
    with broker:
        assert attempts_until_failure(put_call(broker, "job1")) == 1


@pytest.mark.slow
def test_crash_of_the_host(job_folder):
    broker, _ = deploy(declare, kills_its_process, (1, 7), {})
    broker.queue("q").put({"job": "job1"})
    broker.stop()
    program = "from tests.jobs.deploy import load; load()[0].run()"
    assert processes.run([sys.executable, "-c", program]).returncode == -signal.SIGKILL
    broker, _ = deploy(declare, fails, (1, 7), {})
    with broker:
        wait_until(lambda: broker.jobs.list(state="failed"))
        [status] = broker.jobs.list()
    assert (status.attempts, status.reason.partition(":")[0]) == (1, "crashed")


@pytest.mark.slow
def test_client_sends_the_limits_to_each_host(path):
    first, second, worker = (Broker(path, durability="normal") for _ in range(3))
    started, resume = threading.Event(), threading.Event()

    def waits_and_fails():
        started.set()
        resume.wait(TIMEOUT_S)
        fails()

    declare(worker, waits_and_fails, (1, 7), {})
    with first, second, worker:
        handle = put_call(worker, "job7")
        assert started.wait(TIMEOUT_S)
        first.stop()
        resume.set()
        assert attempts_until_failure(handle) == 7


def test_commands_and_schedules(path):
    run = Command(path)
    with Broker(path, durability="normal") as broker:
        declare(broker, fails, (1, 7), {})
        broker.wait_until_served()
        run.ok("schedules", "set", "s", "job7", "--every=300d")
        ids = [run.json("jobs", "enqueue", "job1")["id"], run.json("schedules", "run", "s")["id"]]
        assert [attempts_until_failure(broker.get_job(each)) for each in ids] == [1, 7]


@pytest.mark.parametrize("function", [fails, simulates_crash])
def test_sandbox(path, function):
    broker = Broker(path)
    broker.queue("q", retry=policy(4), max_crashes=20)
    declare(broker, function, (1, 7, None), {})
    broker.job(function, name="moved", queue="other", retry=policy(2))
    with Sandbox() as sandbox:
        sandbox.run_until_idle()
        handles = [put_call(broker, name) for name in ("job1", "job7", "jobNone", "moved")]
        handles.append(put_call(broker, "job1", max_attempts=3))
        sandbox.advance("1h")
        assert [each.status().attempts for each in handles] == [1, 7, 4, 2, 3]
        assert {each.status().state for each in handles} == {"failed"}


def test_unlimited_attempts_end_at_the_maximum_age(path):
    broker = Broker(path)
    declare(broker, fails, (1,), {})
    broker.job(fails, name="mail", queue="q", retry=RetryPolicy.for_duration("1h"))
    with Sandbox() as sandbox:
        sandbox.run_until_idle()
        handle = put_call(broker, "mail")
        sandbox.advance("59m")
        assert handle.status().state == "retrying"
        sandbox.advance("2h")
        assert handle.status().state == "failed"


@pytest.mark.slow
def test_job_without_a_policy_does_not_use_the_limit_of_an_earlier_job(path):
    with Broker(path, durability="normal") as broker:
        broker.queue("q", retry=policy(2))
        declare(broker, fails, (1, None), {})
        assert attempts_until_failure(put_call(broker, "jobNone")) == 2


declared = declare_in_worker()
