"""Brokers for the job tests."""

import pytest

from embedq import Broker


@pytest.fixture
def idle(path, clock):
    """A broker on a file and the virtual clock. Its consumers are not running."""
    broker = Broker(path, clock=clock, durability="normal")
    yield broker
    broker.stop()
