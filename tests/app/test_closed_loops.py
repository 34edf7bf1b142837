"""A coroutine that was waiting on a closed event loop must not keep a message."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from embedq import Broker, Queue
from tests.app.harness import wait_until


@contextmanager
def closed_loop(queue: Queue[Any], is_waiting: Callable[[], bool]) -> Iterator[asyncio.Task[Any]]:
    """Close an event loop while a task is waiting in `aget`."""
    loop = asyncio.new_event_loop()
    task = loop.create_task(queue.aget())

    async def waits() -> None:
        while not is_waiting():  # noqa: ASYNC110
            await asyncio.sleep(0.005)

    loop.run_until_complete(asyncio.wait_for(waits(), 60))
    loop.close()
    try:
        yield task
    finally:
        quiet: Any = task
        quiet._log_destroy_pending = False  # suppress asyncio's warning
        quiet.get_coro().close()


def waiters(queue: Queue[Any]) -> int:
    return sum(group.waiters for group in queue.stats().groups)


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Broker]:
    with Broker(tmp_path / "q.db") as broker:
        yield broker


@pytest.mark.parametrize("options", [{}, {"priority": 3}])
def test_message_skips_a_waiter_on_a_closed_loop(host: Broker, options: Any) -> None:
    queue = host.queue("q")
    with closed_loop(queue, lambda: waiters(queue) == 1):
        queue.put(b"x", **options)
        assert queue.get(timeout=20).attempt == 1  # shorter than the 30 s lease


def test_stopping_a_client_releases_the_delivery_of_its_closed_loop(host: Broker) -> None:
    queue = host.queue("q")
    client = Broker(host.settings.path, role="client")
    with closed_loop(client.queue("q"), lambda: waiters(queue) == 1):
        queue.put(b"x")
        wait_until(lambda: queue.stats().groups[0].leased == 1)
        client.stop()
    with queue.get(timeout=60) as delivery:
        assert delivery.body == b"x"
