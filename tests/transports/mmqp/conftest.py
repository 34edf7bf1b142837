"""An in-memory broker with a queue and an MMQP listener."""

from __future__ import annotations

import pytest

from embedq_transports.mmqp import MMQP


@pytest.fixture
def orders(broker):
    queue = broker.queue("orders")
    queue.stats()  # creates the queue
    return queue


@pytest.fixture
def address(broker):
    return broker.listen("mmqp://127.0.0.1:0", transport=MMQP).address
