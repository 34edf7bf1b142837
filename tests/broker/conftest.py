"""Fixtures for the engine tests."""

import pytest

from tests.broker.support import open_test_engine


@pytest.fixture
def engine(request, clock):
    """An engine on a file if the test uses the `path` fixture, and otherwise in memory."""
    path = request.getfixturevalue("path") if "path" in request.fixturenames else ":memory:"
    with open_test_engine(path, clock) as opened:
        yield opened


@pytest.fixture
def queue(engine):
    return engine.queue("orders")


@pytest.fixture
def group(engine, queue):
    return engine.group(queue)
