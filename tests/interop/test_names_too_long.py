"""The `name_bytes` limit applies to protocols that do not bound names themselves."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from embedq import Broker
from embedq.net import NetLimits
from tests.interop.mmqp_client import Mack
from tests.interop.phpmq_client import ClientError, PhpmqClient
from tests.polling import wait_until

LIMIT = 10


def put_phpmq(address: Any, queue: str) -> None:
    client = PhpmqClient(address, timeout=30)
    try:
        client.publish(queue.encode(), b"x")
        client.receipt()
    except (OSError, EOFError, ClientError):
        return  # Rejected; the test checks what was stored.
    finally:
        client.close()


def put_mmqp(address: Any, queue: str) -> None:
    Mack(address).send(queue, "x", "main")


@pytest.mark.parametrize(
    ("url", "put"),
    [
        ("phpmq://127.0.0.1:0?receipts=1", put_phpmq),
        ("mmqp://127.0.0.1:0?create=1", put_mmqp),
    ],
    ids=["phpmq", "mmqp"],
)
def test_name_length_limit_is_inclusive(url: str, put: Callable[[Any, str], None]) -> None:
    with Broker(":memory:") as broker:
        listener = broker.listen(url, limits=NetLimits(name_bytes=LIMIT))
        put(listener.address, "n" * (LIMIT + 1))
        put(listener.address, "n" * LIMIT)
        wait_until(lambda: not listener.stats.connections)
        assert [queue.name for queue in broker.stats().queues] == ["n" * LIMIT]
