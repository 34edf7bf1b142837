"""Fixtures for the engine tests."""

import pytest

from tests.broker.support import open_test_engine


@pytest.fixture
def engine(path, clock):
    """An engine on a file, so that reads use separate connections as they do in production."""
    with open_test_engine(path, clock) as opened:
        yield opened


@pytest.fixture
def queue(engine):
    return engine.queue("orders")


@pytest.fixture
def group(engine, queue):
    return engine.group(queue)
