"""Logs, failure handlers, context and debounce together, on real pools, in hosts and clients."""

import asyncio
import logging
import os
import signal
import sys
import threading
from contextvars import ContextVar, copy_context
from importlib import import_module

import pytest

from embedq import Broker, JobStatus, RetryPolicy, current_job
from tests.jobs.deploy import declare_in_worker, folder
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

log = logging.getLogger("shop")
request_id = ContextVar("request_id")
seen_by_hook = ContextVar("seen_by_hook")
POOLS = ["threads", "tasks", "mixed", pytest.param("processes", marks=pytest.mark.slow)]


def work(how: str):
    log.info("%s in %s", how, request_id.get("no request"))
    if how == "fail":
        raise OSError("declined")
    if how == "hang":
        current_job().cancelled.wait(TIMEOUT_S)
    if how == "die":
        wait_until((folder() / "die").exists)
        os.kill(os.getpid(), signal.SIGKILL)
    found = [request_id.get(None), seen_by_hook.get()]
    request_id.set("changed by the job")
    return found


async def async_work(how: str):
    if how == "hang":
        log.info("hang in %s", request_id.get())
        await asyncio.Event().wait()
    return work(how)


def handler(job: JobStatus):
    return [job.args, job.reason.partition(":")[0], request_id.get(None)]


def hook():
    seen_by_hook.set([current_job().name, request_id.get(None)])
    yield


def declare(broker, pool):
    broker.propagate(request_id)
    broker.around_handler(hook)
    options = {"queue": "q", "job_logs": "info"}
    options |= {"pool": "process"} if pool == "processes" else {}
    function = async_work if pool in {"tasks", "mixed"} else work
    job = broker.job(function, name="work", retry=RetryPolicy(2, base=0.001), **options)
    timed = broker.job(function, name="timed", timeout=0.05, retry=RetryPolicy(1), **options)
    broker.on_failure(broker.job(handler, name="handler", queue="q" if pool == "mixed" else "h"))
    return job, timed


def within(value, function, *args):
    context = copy_context()
    context.run(request_id.set, value)
    return context.run(function, *args)


def handled(broker):
    [call] = wait_until(lambda: broker.jobs.list(name="handler"))
    return broker.get_job(call.id).result(TIMEOUT_S)


@pytest.fixture
def start(deploy_pool):
    """A function that starts a broker inside a request, whose id must not reach any job."""

    def run(pool):
        broker, jobs = deploy_pool(declare, pool)
        within("startup", broker.start)
        return broker, *jobs

    return run


@pytest.mark.parametrize("pool", POOLS)
def test_features_together(start, pool, caplog):
    in_records = []
    caplog.handler.addFilter(lambda r: in_records.append((r.name, request_id.get(None))) or True)
    broker, job, _ = start(pool)
    values = ["r1", None] * 10
    handles = [within(value, job.enqueue, "pay") for value in values]
    for value, handle in zip(values, handles, strict=True):
        assert handle.result(TIMEOUT_S) == [value, ["work", value]]
        assert [each.message for each in handle.logs()] == [f"pay in {value or 'no request'}"]

    debounced = job.using(unique_key="doc", debounce="1h")
    failing = within("old", debounced.enqueue, "pay")
    assert within("r2", debounced.using(debounce=0).enqueue, "fail").id == failing.id
    assert handled(broker) == [["fail"], "max_attempts", "r2"]
    assert [(r.attempt, r.message) for r in failing.logs()] == [(n, "fail in r2") for n in (1, 2)]
    wait_until(lambda: in_records.count(("embedq.attempts", "r2")) == 2)


@pytest.mark.parametrize("pool", POOLS)
def test_timeout_keeps_the_log_and_calls_the_handler(start, pool):
    broker, _, timed = start(pool)
    handle = within("r1", timed.enqueue, "hang")
    assert handled(broker) == [["hang"], "max_attempts", "r1"]
    assert [each.message for each in wait_until(handle.logs)] == ["hang in r1"]


@pytest.mark.slow
def test_killed_worker_keeps_the_log_and_calls_the_handler(start):
    broker, job, _ = start("processes")
    handle = within("r1", job.using(max_attempts=1).enqueue, "die")
    wait_until(handle.logs)
    (folder() / "die").touch()
    assert handled(broker) == [["die"], "crashed", "r1"]
    assert [each.message for each in handle.logs()] == ["die in r1"]


def test_call_runs_in_another_queue(path):
    with Broker(path) as broker:
        job = broker.job(lambda: threading.current_thread().name, name="job")
        broker.job(print, name="other", queue="urgent")
        assert job.using(queue="urgent").enqueue().result(TIMEOUT_S).startswith("embedq-urgent")
        waiting = job.using(queue="elsewhere").enqueue()
        assert (waiting.status().queue, waiting.status().state) == ("elsewhere", "queued")
        assert "worker" in waiting.why_waiting()


@pytest.mark.slow
def test_worker_process_imports_a_job_from_another_queue(tmp_path, monkeypatch):
    (tmp_path / "pool_jobs.py").write_text(
        f"from embedq import Broker\nbroker = Broker({str(tmp_path / 'q.db')!r})\n"
        "@broker.job(queue='cpu', pool='process')\ndef render(): pass"
    )
    (tmp_path / "other_jobs.py").write_text(
        "import os\nfrom pool_jobs import broker\n@broker.job\ndef pid(): return os.getpid()"
    )
    monkeypatch.syspath_prepend(tmp_path)
    jobs = import_module("other_jobs")
    del sys.modules["other_jobs"], sys.modules["pool_jobs"]
    with jobs.broker:
        assert jobs.pid.using(queue="cpu").enqueue().result(TIMEOUT_S) != os.getpid()


declared = declare_in_worker()
