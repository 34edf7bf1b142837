"""Fixtures for the dashboard tests."""

import pytest

import embedq.web
from tests.web.harness import TOKEN, Client


@pytest.fixture
def dashboard(broker):
    return embedq.web.app(broker, token=TOKEN)


@pytest.fixture
def client(dashboard):
    """A client that sends the Bearer token."""
    return Client(dashboard)


@pytest.fixture
def orders(broker):
    return broker.queue("orders")
