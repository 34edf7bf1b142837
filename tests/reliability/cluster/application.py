"""The application that runs on every machine. EMBEDQ_PATH is its only setting.

It appends its calls to the file `journal`, and produces jobs until the file `finish` exists.
While the file `hold` exists, its jobs stop just before a write to the store. With the argument
`--no-consumers`, it only produces jobs. If the file `prefetch` exists, its quick jobs are
prefetched. The file `gil-MACHINE` makes a job on that machine hold the GIL for a long time.
"""

import asyncio
import ctypes
import json
import logging
import os
import random
import signal
import socket
import sys
import threading
import time
import uuid
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count, cycle
from pathlib import Path

import embedq
from embedq.jobs.running import attempt
from embedq.node import host_preference
from embedq.workers.claiming import prefetch

PUT_INTERVAL_S = 0.33
PUTS_PER_WORKFLOW = 10
#: Shorter than an outage, which must not count towards it.
TIMEOUT = "30s"

if Path("no-store-wait").exists():  # a planted bug, which the checks must detect
    attempt.call_store = lambda _, method, *args: method(*args)

PREFETCH = 10 if Path("prefetch").exists() else None
prefetch.PREFETCH_S = 1.0  # so that quick jobs are also prefetched on a loaded machine
prefetch.HOLD_S = 10.0  # so that a held job still has prefetched ones behind it in the fault
QUICK_JOBS = 20
#: Before a fault, a consumer gets this many quick jobs to start prefetching.
CALLS_BEFORE_HOLD = 60
#: The long time exceeds every timeout of a host and of a client.
SHORT_GIL_S, LONG_GIL_S = 0.3, 12.0
GATHER_HELD = Path("gather-held")
MACHINE = socket.gethostname()

broker = embedq.Broker()
stopping, quick_job_is_held = threading.Event(), threading.Event()
calls_before_hold = count()
#: For each queue, the documented number of attempts that one interruption can cost.
bounds = {}


def job(name, concurrency=1, **options):
    bounds[name] = options.get("prefetch", 1) * concurrency
    if Path("understate-bound").exists():  # a planted bug, which the checks must detect
        bounds[name] = concurrency
    return broker.job(name=name, concurrency=concurrency, timeout=TIMEOUT, **options)


def record(event, kind, tag, detail="", started=0.0):
    line = json.dumps([time.monotonic(), MACHINE, event, kind, tag, detail, started])
    with Path("journal").open("ab", buffering=0) as journal:
        journal.write(f"{line}\n".encode())


class Run:
    """One call of a job's function."""

    def __init__(self, kind, tag):
        self.kind, self.tag, self.is_replay = kind, tag, True
        self.record = partial(record, kind=kind, tag=tag, started=time.monotonic())

    def hold(self, place, probability=0.5):
        """Wait for the next fault. The probability spreads the jobs over all places."""
        # A fault waits for a gather, so the other places must not occupy every workflow's slot.
        if self.kind == "thread-workflow" and place != "gather" and not GATHER_HELD.exists():
            return
        if Path("hold").exists() and random.random() < probability:
            if place == "gather":
                GATHER_HELD.touch()
            self.record("held", detail=place)
            while Path("hold").exists():
                time.sleep(0.05)

    def effect(self, name):
        """The function of a step. Its result identifies this execution."""
        self.is_replay = False
        self.record("effect", tag=f"{self.tag}:{name}", detail=(token := uuid.uuid4().hex))
        time.sleep(0.05)  # so that faults interrupt running steps
        self.hold("step")
        return token

    def step(self, name):
        token = embedq.step(name, self.effect, name)
        self.record("returned", tag=f"{self.tag}:{name}", detail=token)

    async def astep(self, name):
        token = await embedq.astep(name, asyncio.to_thread, self.effect, name)
        self.record("returned", tag=f"{self.tag}:{name}", detail=token)

    def finish(self):
        self.hold("result", probability=1)
        self.record("ran", detail=embedq.current_job().id)
        return self.tag

    def children(self):
        return [each.call(f"{self.tag}/{each.name}") for each in LEAVES]

    def check_children(self, results):
        assert results == [f"{self.tag}/{each.name}" for each in LEAVES], results


@contextmanager
def running(kind, tag):
    """Record each error that reaches the job's code."""
    run = Run(kind, tag)
    try:
        yield run
    except (Exception, asyncio.CancelledError) as error:
        run.record("raised", detail=f"{type(error).__name__}: {error}")
        raise


def leaf(kind, tag):
    with running(kind, tag) as run:
        run.step("charge")
        return run.finish()


@job(name="thread", concurrency=2)
def in_thread(tag):
    return leaf("thread", tag)


@job(name="process", pool="process", concurrency=1)
def in_process(tag):
    return leaf("process", tag)


@job(name="async", concurrency=2)
async def in_task(tag):
    with running("async", tag) as run:
        await run.astep("charge")
        return await asyncio.to_thread(run.finish)


@job(name="quick", **({"prefetch": PREFETCH} if PREFETCH else {}))
def quick(tag):
    global calls_before_hold  # noqa: PLW0603
    with running("quick", tag) as run:
        current, (group,) = embedq.current_job(), broker.backend.queues["quick"].groups
        run.record("attempt", detail=current.attempt)
        if is_prefetched := len(group.leases) > 4:
            run.record("prefetched")
        if Path("hold").exists() and (
            is_prefetched or next(calls_before_hold) > CALLS_BEFORE_HOLD
        ):
            quick_job_is_held.set()
            run.hold("quick", probability=1)
            quick_job_is_held.clear()
            calls_before_hold = count()
        run.record("ran", detail=current.id)


@job(name=f"gil-{MACHINE}")
def hold_gil(tag, seconds):
    current = embedq.current_job()
    with running(hold_gil.name, tag) as run:
        run.record("attempt", detail=current.attempt)
        ctypes.PyDLL(None).usleep(round(seconds * 1e6))  # unlike CDLL, it keeps the GIL
        run.record("held-gil", detail=seconds)
        run.record("ran", detail=current.id)


def workflow(kind, tag):
    with running(kind, tag) as run:
        run.step("reserve")
        run.hold("gather", not run.is_replay)
        run.check_children(embedq.gather("children", run.children()))
        embedq.current_job().progress(1)
        with suppress(TimeoutError):  # the producer was killed, or its signal has failed
            embedq.wait_for("approval", bool, timeout="1s")
        run.step("ship")
        run.hold("sleep")
        embedq.sleep("rest", "500ms")
        return run.finish()


@job(name="thread-workflow", concurrency=2)
def thread_workflow(tag):
    return workflow("thread-workflow", tag)


@job(name="process-workflow", pool="process", concurrency=1)
def process_workflow(tag):
    return workflow("process-workflow", tag)


@job(name="async-workflow", concurrency=2)
async def async_workflow(tag):
    with running("async-workflow", tag) as run:
        await run.astep("reserve")
        await asyncio.to_thread(run.hold, "gather", not run.is_replay)
        run.check_children(await embedq.agather("children", run.children()))
        await embedq.current_job().aprogress(1)
        with suppress(TimeoutError):
            await embedq.await_for("approval", bool, timeout="1s")
        await run.astep("ship")
        await asyncio.to_thread(run.hold, "sleep")
        await embedq.asleep("rest", "500ms")
        return await asyncio.to_thread(run.finish)


@broker.schedule(every="1s", catch_up="all")
@job(name="tick")
def tick():
    current = embedq.current_job()
    with running("tick", str(round(current.scheduled_at.timestamp()))) as run:
        run.record("ran", detail=current.id)


LEAVES = (in_thread, in_process, in_task)
WORKFLOWS = (thread_workflow, process_workflow, async_workflow)


def enqueue_many(tag, chosen, number, *args):
    calls = [chosen.call(f"{tag}/{chosen.name}{each}", *args) for each in range(number)]
    for index, each in enumerate(broker.jobs.enqueue_many(calls)):
        record("confirmed", chosen.name, f"{tag}/{chosen.name}{index}", each.id)


def enqueue_for_this_worker(tag, number):
    """Enqueue quick jobs, until one waits for the next fault, and jobs that hold the GIL."""
    is_due = number % 30 == 1 or (Path("hold").exists() and not quick_job_is_held.is_set())
    if is_due and broker.queue("quick").stats().length < 3 * QUICK_JOBS:
        enqueue_many(tag, quick, QUICK_JOBS)
    if (request := Path(hold_gil.name)).exists():
        enqueue_many(tag, hold_gil, 1, LONG_GIL_S)
        request.unlink()
    elif number % 15 == 2:
        enqueue_many(tag, hold_gil, 1, SHORT_GIL_S)


def produce(*, is_worker):
    leaves, workflows = cycle(LEAVES), cycle(random.sample(WORKFLOWS, len(WORKFLOWS)))
    unsignalled = []
    for number in count(1):
        if Path("finish").exists():
            record("finished", "", "")
            return
        chosen = next(leaves if number % PUTS_PER_WORKFLOW else workflows)
        tag = f"{os.getpid()}-{number}"
        record("putting", chosen.name, tag)
        try:
            handle = chosen.enqueue(tag)
            record("confirmed", chosen.name, tag, handle.id)
            if (node := broker.holder.current) is not None:  # otherwise the process is stopping
                record("route", "", "", node.route)
            if is_worker:
                enqueue_for_this_worker(tag, number)
            if chosen in WORKFLOWS:
                unsignalled.append(handle)
            elif unsignalled:
                unsignalled.pop().signal("approval", True)
        except embedq.StoreClosed:
            return
        except embedq.EmbedqError as error:
            record("retryable" if error.retryable else "failed", chosen.name, tag, repr(error))
        if stopping.wait(PUT_INTERVAL_S):
            return


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(levelname)s %(message)s")
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    if sys.argv[1:] == ["--no-consumers"]:
        produce(is_worker=False)
        stopping.wait()
        broker.stop()
    else:
        for queue, bound in bounds.items():
            record("bound", "", queue, bound)
        threading.Thread(target=partial(produce, is_worker=True), daemon=True).start()
        # As in `embedq run`.
        with host_preference.prefer_sidecar(broker.settings.path, broker.consumers):
            broker.run()
