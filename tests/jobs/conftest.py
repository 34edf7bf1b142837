"""Brokers for the job tests."""

import pytest

from embedq import Broker
from tests.jobs import deploy


@pytest.fixture
def idle(path, clock):
    """A broker on a file and the virtual clock. Its consumers are not running."""
    broker = Broker(path, clock=clock, durability="normal")
    yield broker
    broker.stop()


@pytest.fixture
def job_folder(tmp_path, monkeypatch):
    """The directory of the database that `deploy.deploy` uses."""
    monkeypatch.setenv(deploy.VARIABLE, str(tmp_path))
    return tmp_path


@pytest.fixture
def job_location(job_folder, location, monkeypatch):
    """Like `job_folder`, on each kind of database. Returns the path or URL."""
    monkeypatch.setenv(deploy.LOCATION, str(location))
    return location


@pytest.fixture(params=["host", "client"])
def deploy_pool(request, job_location):
    """A function like `deploy.deploy`, whose broker becomes the host or a client of another."""
    brokers = []

    def create(declare, pool):
        if request.param == "client":
            brokers.append(Broker(job_location, role="host", durability="normal"))
            brokers[0].wait_until_served()
        broker, jobs = deploy.deploy(declare, pool)
        brokers.append(broker)
        return broker, jobs

    yield create
    for broker in reversed(brokers):
        broker.stop()
