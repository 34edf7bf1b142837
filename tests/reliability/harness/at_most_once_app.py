"""The application of `at_most_once_faults`: one job for each pool, which logs its starts."""

import asyncio
import os
import time

import embedq
from tests.jobs import deploy

CONCURRENCY = 2
_POLL_S = 0.02


def log_start(call):
    with (deploy.folder() / "starts").open("a") as file:
        file.write(f"{call} {os.getpid()} {os.getpgrp()}\n")


def is_blocked(call):
    return call.endswith("blocked") and (deploy.folder() / "block").exists()


def run(call: str) -> str:
    if call.endswith("resumed"):
        embedq.sleep("pause", 0.01)
    log_start(call)
    while is_blocked(call) and not embedq.current_job().cancelled:
        time.sleep(_POLL_S)
    return call


async def arun(call: str) -> str:
    if call.endswith("resumed"):
        await embedq.asleep("pause", 0.01)
    log_start(call)
    while is_blocked(call):  # noqa: ASYNC110  # another process ends the wait
        await asyncio.sleep(_POLL_S)
    return call


def declare(broker, at_most_once):
    options = {"at_most_once": at_most_once, "concurrency": CONCURRENCY}
    return [
        broker.job(run, name="thread", **options),
        broker.job(arun, name="async", **options),
        broker.job(run, name="process", pool="process", **options),
    ]


def main():
    broker, _ = deploy.load(grace=0.05)
    broker.run()


WORKER = deploy.declare_in_worker()
