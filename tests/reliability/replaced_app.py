"""A worker with a consumer and a job in each pool, which appends foreign values to a file."""

import asyncio
import sys
import time
from pathlib import Path

from embedq import Broker, astep, step

broker = Broker("app.db", role="client", grace=5)


def check(found, expected):
    if found != expected:
        with Path("faults").open("a") as file:
            print(f"{expected} got {found}", file=file)


@broker.queue("threads").consumer(concurrency=2)
def in_thread(body: str) -> None:
    check(body, "threads")


@broker.queue("tasks").consumer(concurrency=2)
async def in_task(body: str) -> None:
    check(body, "tasks")


@broker.queue("processes").consumer(pool="process", concurrency=1)
def in_process(body: str) -> None:
    check(body, "processes")


@broker.job(name="thread_job", concurrency=4)
def thread_job(value: str, seconds: float) -> str:
    check(step("first", lambda: value), value)
    time.sleep(seconds)
    check(step("second", lambda: value), value)
    return value


@broker.job(name="task_job", concurrency=4)
async def task_job(value: str, seconds: float) -> str:
    check(await astep("first", asyncio.sleep, seconds, value), value)
    check(await astep("second", asyncio.sleep, 0, value), value)
    return value


@broker.job(name="process_job", pool="process", concurrency=1)
def process_job(value: str, seconds: float) -> str:
    time.sleep(seconds / 4)
    check(step("first", lambda: value), value)
    return value


if __name__ == "__main__":
    with broker:
        sys.stdout.write("ready\n")
        sys.stdout.flush()
        sys.stdin.read()
