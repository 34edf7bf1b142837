"""Runs jobs that use every feature, and records each module that is imported after the start.

Usage: late_imports_app.py ROLE, with the database in $LOCATION. See `test_late_imports.py`.
"""

import asyncio
import logging
import os
import subprocess
import sys
import threading
import time
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path
from types import SimpleNamespace

import embedq
from embedq.support import preloading

TIMEOUT_S = 60
ONCE = embedq.RetryPolicy(max_attempts=1)
TWICE = embedq.RetryPolicy(max_attempts=2, base="1ms")

broker = embedq.Broker(os.environ["LOCATION"], job_logs="info", redact=["hidden"])
log = logging.getLogger("app")


def record(name, path=None, _target=None):
    if PathFinder.find_spec(name, path) is not None:  # Other modules need no file.
        with Path("late-imports.txt").open("a", encoding="utf-8") as file:
            print(name, file=file)


def record_imports():
    sys.meta_path.insert(0, SimpleNamespace(find_spec=record))


@broker.on_worker_start
def record_imports_of_worker_process():
    if __name__ != "__main__":
        record_imports()


def wait_until(condition):
    while not condition():
        time.sleep(0.01)


def decline():
    raise ValueError("declined")


async def adecline():
    decline()


@broker.job(rate="1000/s", concurrency_per_key=1, limit_key=str)
def double(number: int) -> int:
    return 2 * number


def workflow(number: int) -> int:
    job = embedq.current_job()
    job.progress(1, 2, "running")
    log.info("attempt %d", job.attempt)
    number = embedq.step("add", lambda: number + 1)
    with suppress(ValueError):
        embedq.step.using(retry=TWICE)("decline", decline)
    embedq.sleep("pause", "1ms")
    embedq.wait_for("approved")
    embedq.first("race", calls=[double.call(1)])
    double.enqueue(0).status()
    return sum(embedq.gather("children", [double.call(number)]))


async def async_workflow(number: int) -> int:
    await embedq.current_job().aprogress(1, 2)
    number = await embedq.astep("add", asyncio.sleep, 0, number + 1)
    with suppress(ValueError):
        await embedq.astep.using(retry=TWICE)("decline", adecline)
    await asyncio.gather(embedq.asleep("pause", "1ms"), embedq.await_for("approved"))
    await embedq.afirst("race", calls=[double.call(1)])
    await double.aenqueue(0)
    return sum(await embedq.agather("children", [double.call(number)]))


def do_nothing() -> None:
    pass


def fail() -> None:
    try:
        decline()
    except ValueError:
        log.exception("hidden")
        raise


in_process = {"queue": "processes", "pool": "process", "concurrency": 1}
workflows = [
    broker.job(workflow, name="thread", retry=ONCE),
    broker.job(async_workflow, name="asyncio", retry=ONCE),
    broker.job(workflow, name="process", retry=ONCE, **in_process),
    broker.job(async_workflow, name="async process", retry=ONCE, **in_process),
]
failing = [
    broker.job(fail, name="failing thread", retry=TWICE),
    broker.job(fail, name="failing process", retry=TWICE, **in_process),
]
started = broker.job(do_nothing, name="started", **in_process)
failures = []


@broker.on_failure
def report(status: embedq.JobStatus) -> None:
    failures.append(status.name)


@broker.job
def count_down(number: int) -> int:
    if number:
        embedq.continue_as(count_down.call(number - 1))
    return number


@broker.job(timeout="10ms", retry=ONCE)
async def hang() -> None:
    await asyncio.Event().wait()


@broker.queue("events").consumer(retry=ONCE)
def reject(_event):
    raise embedq.Reject("unwanted")


def run_workflows():
    handles = [job.enqueue(1) for job in workflows]
    for handle in handles:
        handle.signal("approved")
    assert [handle.result(TIMEOUT_S) for handle in handles] == [4] * len(handles)
    assert handles[0].logs()
    assert count_down.enqueue(1).result(TIMEOUT_S) == 0


def run_failures():
    for job in [*failing, hang]:
        with suppress(embedq.JobFailed):
            job.enqueue().result(TIMEOUT_S)
    wait_until(lambda: len(failures) == len(failing) + 1)
    broker.jobs.redrive([each.id for each in broker.jobs.list(state="failed")])


def run_delayed_jobs():
    debounced = double.using(unique_key="key", debounce="1h")
    debounced.enqueue(1)
    handle = debounced.enqueue(2)
    assert handle.why_waiting()
    handle.run_now()
    assert handle.result(TIMEOUT_S) == 4
    double.using(delay="1h").enqueue(1).cancel()
    broker.jobs.set_schedule("nightly", double, "0 3 * * *", args=[3])
    assert broker.jobs.run_schedule("nightly").result(TIMEOUT_S) == 6
    broker.jobs.remove_schedule("nightly")


async def use_queues():
    await broker.queue("events").aput("event")
    await broker.queue("plain").aput("message")
    await broker.queue("plain").aget_many(1, timeout=TIMEOUT_S)
    await (await double.aenqueue(1)).aresult(TIMEOUT_S)


def inspect():
    broker.stats()
    broker.workers()
    broker.jobs.counts()
    broker.jobs.stats()
    broker.jobs.schedules()


def work(host=None):
    with broker:
        # The pool spawns its process in the background, which requires the installed files.
        started.enqueue().result(TIMEOUT_S)
        record_imports()
        run_workflows()
        run_failures()
        run_delayed_jobs()
        asyncio.run(use_queues())
        inspect()
        if host is not None:
            host.communicate("\n", TIMEOUT_S)
            assert host.returncode == 0
            run_workflows()  # This process has become the host.


def serve():
    """Be the host without starting the broker, like a web application that only enqueues."""
    preloading.LOAD_DELAY_S = 0
    broker.wait_until_served()
    wait_until(lambda: all(each.name != "embedq-imports" for each in threading.enumerate()))
    record_imports()
    os.write(1, b"serving\n")
    input()


def work_as_client():
    command = [sys.executable, __file__, "producer"]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as host:
        assert host.stdout.readline() == "serving\n"
        work(host)


if __name__ == "__main__":
    {"host": work, "client": work_as_client, "producer": serve}[sys.argv[1]]()
