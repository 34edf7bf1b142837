"""Follows a job for the event streams of the API and of the job page."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from hashlib import sha256
from typing import Final, NamedTuple

from starlette.concurrency import run_in_threadpool

from embedq.access.host_view import HostView
from embedq.access.observer import NO_RESPONSE
from embedq.access.records import FINAL_STATES, JobRecord
from embedq.broker.backend import Backend
from embedq.clock import SystemClock
from embedq.errors import EmbedqError, NoHost
from embedq.jobs.handle import await_change, existing, job_seq
from embedq.web.event_stream import event
from embedq.web.source import Source

#: How long a stream waits for a new host, and how often it looks for one.
_FAILOVER_S: Final = 30.0
_RECONNECT_S: Final = 0.5
#: The browser then connects again, which repeats the access check.
_PAGE_STREAM_S: Final = 10.0
#: The page is rendered again for each event.
_PAGE_INTERVAL_S: Final = 0.1


class Reading(NamedTuple):
    """A job as a host has reported it, and the event that describes it."""

    backend: Backend
    record: JobRecord
    event: bytes


async def job_events(latest: Reading, read: Callable[[], Reading]) -> AsyncGenerator[bytes, None]:
    """Yield the event of `latest`, and one after each change until the job has finished."""
    yield latest.event
    while latest.record.state not in FINAL_STATES:
        try:
            await await_change(latest.backend, latest.record)
        except NO_RESPONSE:
            await asyncio.sleep(_RECONNECT_S)
        previous = latest
        latest = await _read_from_any_host(read)
        if latest.event != previous.event:
            yield latest.event


async def _read_from_any_host(read: Callable[[], Reading]) -> Reading:
    deadline = SystemClock.monotonic() + _FAILOVER_S
    while True:
        try:
            return await run_in_threadpool(read)
        except NO_RESPONSE:
            if SystemClock.monotonic() >= deadline:
                raise
        await asyncio.sleep(_RECONNECT_S)


async def page_events(source: Source, job_id: str) -> AsyncGenerator[bytes, None]:
    """Yield a digest of a job for each change. The page fetches its content itself."""

    def read() -> Reading:
        backend = source.backend()
        if backend is None:
            raise NoHost("no process hosts the database")
        view = HostView(backend)
        record = existing(view.job_get(job_seq(view.ids, job_id, view.outbox_job)), job_id)
        return Reading(backend, record, event(sha256(record.fingerprint()).hexdigest().encode()))

    deadline = asyncio.get_running_loop().time() + _PAGE_STREAM_S
    with suppress(EmbedqError, TimeoutError):  # the periodic update of the page shows the error
        async with aclosing(job_events(await run_in_threadpool(read), read)) as events:
            while True:
                async with asyncio.timeout_at(deadline):
                    chunk = await anext(events, None)
                if chunk is None:
                    return
                yield chunk
                await asyncio.sleep(_PAGE_INTERVAL_S)
