"""Blocking and async waits for a job to finish or to change."""

from __future__ import annotations

import math
from functools import partial
from typing import Final

from embedq.broker.core import Core
from embedq.broker.jobs.tasks import observe_job
from embedq.storage.read import jobs as job_queries
from embedq.support.wakeup import Wakeup

#: The longest single wait. It limits how long the host keeps a request that its client abandoned.
WAIT_MAX_S: Final = 60.0
#: The longest wait for a change. Its renewal, with one read, is all that an idle watcher costs.
WATCH_MAX_S: Final = 120.0


def wait_for_job(engine: Core, seq: int, timeout: float) -> None:
    """Block until a job finishes or `timeout` seconds of real time have passed."""
    finished = Wakeup()
    # Register before reading, so that a concurrent commit cannot be missed.
    with engine.job_waiters.watch(seq, finished.set):
        if _is_pending(engine, seq):
            finished.wait(min(timeout, WAIT_MAX_S))


async def await_job(engine: Core, seq: int, timeout: float) -> None:
    """Async variant of `wait_for_job`."""
    import asyncio  # noqa: PLC0415  # lazy import

    from embedq.broker.aio import current_bridge  # noqa: PLC0415  # loads asyncio
    from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

    loop, bridge = current_bridge()
    finished: asyncio.Future[None] = loop.create_future()
    with engine.job_waiters.watch(seq, partial(bridge.resolve, finished)):
        if await to_thread_or_here(_is_pending, engine, seq):
            await asyncio.wait([finished], timeout=min(timeout, WAIT_MAX_S))


def wait_for_change(engine: Core, seq: int, seen: bytes, timeout: float) -> bool:
    """Implement `Admin.job_watch`."""
    woken = Wakeup()
    limit = min(timeout, WATCH_MAX_S)
    with engine.job_waiters.watch(seq, woken.set), engine.job_watchers.watch(seq, woken.set):
        seconds = _seconds_until_change(engine, seq, seen)
        return seconds <= 0 or woken.wait(min(seconds, limit)) or seconds <= limit


async def await_change(engine: Core, seq: int, seen: bytes, timeout: float) -> bool:
    """Async variant of `wait_for_change`."""
    import asyncio  # noqa: PLC0415  # lazy import

    from embedq.broker.aio import current_bridge  # noqa: PLC0415  # loads asyncio
    from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

    loop, bridge = current_bridge()
    woken: asyncio.Future[None] = loop.create_future()
    wake = partial(bridge.resolve, woken)
    limit = min(timeout, WATCH_MAX_S)
    with engine.job_waiters.watch(seq, wake), engine.job_watchers.watch(seq, wake):
        seconds = await to_thread_or_here(_seconds_until_change, engine, seq, seen)
        if seconds > 0:
            await asyncio.wait([woken], timeout=min(seconds, limit))
    return woken.done() or seconds <= limit


def _seconds_until_change(engine: Core, seq: int, seen: bytes) -> float:
    """Return when a job changes without a commit, or 0 if it has already changed."""
    record = observe_job(engine, seq)
    if record is None or record.seq != seq or record.fingerprint() != seen:
        return 0
    if record.state == "delayed" and record.due is not None:
        return (record.due - engine.now_ms()) / 1000
    return math.inf


def _is_pending(engine: Core, seq: int) -> bool:
    return engine.store.query(lambda db: job_queries.is_pending(db, seq))
