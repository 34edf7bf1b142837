"""The application of the kill test. Its journal is in the working directory."""

import json
import logging
import os
import signal
import sys
import time
from contextvars import ContextVar
from pathlib import Path

from embedq import Broker, Reject, RetryPolicy, current_job, step

RATE = 5
PER_KEY = 2
TICK_MS = 100
RETRY = RetryPolicy(None, base=0.01, cap=0.01)
OVERLAPPED = Path("overlapped")
overlapping = []

broker = Broker(os.environ["TEST_JOB_DATABASE"], durability="normal", job_logs="info")
broker.propagate(tenant := ContextVar("tenant"))
for name in ("square", "pipeline", "keyed", "rated", "tick", "reindex", "handler"):
    broker.queue(name, max_crashes=255)


def record(event, *values):
    line = json.dumps([event, current_job().id, current_job().attempt, *values])
    with Path("journal").open("ab", buffering=0) as journal:
        journal.write(f"\n{line}\n".encode())


@broker.job(name="square", retry=RETRY, pool="process")
def square(n: int, *, crash: bool) -> tuple[int, int]:
    record("square")
    logging.getLogger("app").info("squared")
    if crash and current_job().attempt == 1:  # earlier results may not have been sent yet
        os.kill(os.getpid(), signal.SIGKILL)
    return n * n, current_job().attempt


def stage(name):
    record("step started", name)
    time.sleep(0.01)
    return os.urandom(8).hex()


@broker.job(name="pipeline", retry=RETRY, concurrency=2)
def pipeline(*, crash: bool):
    for name in "abc":
        record("step returned", name, step(name, stage, name))
        if crash and not Path("crashed").exists():
            Path("crashed").touch()
            os.killpg(0, signal.SIGKILL)


@broker.job(name="keyed", retry=RETRY, concurrency=8, concurrency_per_key=PER_KEY)
def keyed(*, overlap: bool = False):
    started = time.monotonic()
    if overlap:  # The calls must overlap however late their threads start.
        overlapping.append(started)
        if len(overlapping) > PER_KEY:
            OVERLAPPED.touch()  # This also releases the calls in the other process.
        while not OVERLAPPED.exists() and time.monotonic() < started + 5:
            time.sleep(0.01)
    time.sleep(0.05)
    return started, time.monotonic()


@broker.job(name="rated", retry=RETRY, rate=f"{RATE}/h")
def rated():
    record("rated")


@broker.job(name="declined", retry=RETRY)
def declined():
    time.sleep(0.005)
    raise Reject("no")


@declined.on_failure
@broker.job(name="handler", retry=RETRY)
def handler(job):
    return job.id, tenant.get(None)


@broker.job(name="reindex", retry=RETRY)
def reindex(revision: int):
    return revision


@broker.schedule(every=TICK_MS / 1000, catch_up="all")
@broker.job(name="tick", retry=RETRY)
def tick():
    pass


def plant_faults():
    """Break each guarantee in the host, to show that the test detects it."""
    from embedq.broker.admin import Admin
    from embedq.broker.puts import debounce
    from embedq.storage.ops import SaveResults, SaveSchedule, SaveStep, Transaction, messages

    save_results, save_schedule = SaveResults.execute, SaveSchedule.execute
    SaveResults.execute = lambda op, db: op.values[2] == "square" or save_results(op, db)
    SaveSchedule.execute = lambda op, db: op.enqueued or save_schedule(op, db)
    SaveStep.execute = lambda op, db: None
    Transaction.note_dead = lambda *_: None
    messages.replace_waiting = lambda tx, queue, row, *_: None
    debounce.blocking_predecessors = lambda *_, **__: {}

    def set_limits(self, queue: str, group: str, limits: list, quotas: dict) -> None:
        pass

    Admin.set_limits = set_limits


if __name__ == "__main__":
    if "--faults" in sys.argv:
        plant_faults()
    broker.run()
