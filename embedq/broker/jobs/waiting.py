"""Blocking and async waits for a job to finish."""

from __future__ import annotations

from functools import partial
from typing import Final

from embedq.broker.core import Core
from embedq.storage.read import jobs as job_queries
from embedq.support.wakeup import Wakeup

#: The longest single wait. It limits how long the host keeps a request that its client abandoned.
WAIT_MAX_S: Final = 60.0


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


def _is_pending(engine: Core, seq: int) -> bool:
    return engine.store.query(lambda db: job_queries.is_pending(db, seq))
