"""Reads a job's watch step by step, so that a test can change the job during each wait."""

import asyncio
from contextlib import contextmanager
from unittest.mock import patch

from embedq import Broker
from embedq.broker.jobs import waiting
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


@contextmanager
def host_and_client(location, role="client"):
    """Yield two started brokers, of which the first is the host."""
    with Broker(location, role="host") as host:
        host.wait_until_served()
        with Broker(location, role=role) as client:
            yield host, client


def enqueue(broker, name="work", **options):
    """Enqueue a job that has no worker, in the queue "work"."""
    return broker.jobs.named(name, queue="work").using(**options).enqueue()


def summary(status):
    """Return the state, the progress and the children's counts."""
    counts = status.children
    children = counts and (counts.total, counts.succeeded, counts.failed)
    return status.state, status.progress and status.progress.done, children


@contextmanager
def recording_waits():
    """Yield a function that returns whether a host has found a watched job unchanged."""
    waits, read = [], waiting._seconds_until_change

    def record_read(*arguments):
        waits.append(seconds := read(*arguments))
        return seconds

    with patch.object(waiting, "_seconds_until_change", record_read):
        yield lambda: any(waits)


def _blocking(statuses):
    loop = asyncio.new_event_loop()
    try:
        while (status := loop.run_until_complete(anext(statuses, None))) is not None:
            yield status
    finally:
        loop.run_until_complete(statuses.aclose())
        loop.close()


class Watcher:
    def __init__(self, threads, handle, *, is_async):
        self._threads = threads
        timeout = 2 * TIMEOUT_S  # ends the thread of a failed test
        self._statuses = _blocking(handle.awatch(timeout)) if is_async else handle.watch(timeout)
        self.first = self._latest = self._read().result(TIMEOUT_S)

    def _read(self):
        return self._threads.submit(next, self._statuses, None)

    def after(self, change):
        """Call `change` once the host has read the job for a wait, and return the next status."""
        with recording_waits() as has_waited:
            future = self._read()
            wait_until(lambda: has_waited() or future.done())
        change()
        self._latest = future.result(TIMEOUT_S)
        return self._latest

    def skip_to(self, state):
        while self._latest.state != state:
            self._latest = self._read().result(TIMEOUT_S)

    def assert_ends(self):
        assert self._read().result(TIMEOUT_S) is None
