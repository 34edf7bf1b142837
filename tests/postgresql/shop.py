"""An application with every kind of pool. EMBEDQ_PATH is its only setting."""

import asyncio
import os
import signal
import time
from pathlib import Path

from embedq import Broker, RetryPolicy, current_job

broker = Broker(grace=1)


def _is_open(gate):
    """Return whether the call may end: the file `gate` exists, or the call was cancelled."""
    Path(f"{gate}.entered").touch()
    return Path(gate).exists() or current_job().cancelled.wait(0)


def _wait(gate):
    while gate and not _is_open(gate):
        time.sleep(0.01)
    return os.getpid()


def in_thread(gate: str) -> int:
    return _wait(gate)


def in_process(gate: str) -> int:
    return _wait(gate)


async def in_task(gate: str) -> int:
    while gate and not _is_open(gate):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    return os.getpid()


def crash() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


_ONCE = {"retry": RetryPolicy(max_attempts=1), "concurrency": 1}
JOBS = [
    broker.job(in_thread, queue="threads", prefetch=8, **_ONCE),
    broker.job(in_task, queue="tasks", **_ONCE),
    broker.job(in_process, queue="processes", pool="process", **_ONCE),
]
CRASH = broker.job(crash, queue="processes", pool="process", **_ONCE)
TIMED_JOBS = [broker.job(job, name=f"timed_{job.queue}", timeout=0.2) for job in JOBS]
