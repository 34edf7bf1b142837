"""Brokers for the job tests."""

import pytest

from embedq import Broker
from embedq.jobs.scheduler import Scheduler
from embedq.workers.spec import Consumers


@pytest.fixture(autouse=True)
def _discard_schedules():
    """Keep the schedules of brokers that await garbage collection out of later sandboxes."""
    existing = set(Consumers.instances())
    yield
    for consumers in set(Consumers.instances()) - existing:
        for service in consumers.services:
            if isinstance(service, Scheduler):
                service.schedules.clear()


@pytest.fixture
def idle(path, clock):
    """A broker on a file and the virtual clock. Its consumers are not running."""
    broker = Broker(path, clock=clock, durability="normal")
    yield broker
    broker.stop()
