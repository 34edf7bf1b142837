"""Application databases and brokers for the outbox tests."""

import pytest

from embedq import Broker
from tests.outbox.databases import Database


@pytest.fixture(
    params=["sqlite", pytest.param("postgresql", marks=[pytest.mark.slow, pytest.mark.system])]
)
def database(request, tmp_path):
    """An empty database of each kind."""
    if request.param == "postgresql":
        return Database(request.getfixturevalue("postgres").create_database())
    created = Database(f"sqlite:///{tmp_path / 'shop.db'}")
    created.execute("PRAGMA journal_mode=WAL")
    return created


@pytest.fixture
def brokers(path, database):
    """A function that returns a broker with an outbox. It is not started."""
    created = []

    def create(location=path, remember="1h", **options):
        broker = Broker(location, **options)
        created.append(broker)
        broker.outbox(database.connect, remember=remember).create_table()
        return broker

    yield create
    for broker in reversed(created):
        broker.stop()
