"""Brokers for the workflow tests."""

import pytest

from embedq import Broker
from embedq.testing import Sandbox
from tests.jobs.conftest import job_folder  # noqa: F401


@pytest.fixture
def app(path):
    """A broker whose jobs run in the `box` fixture."""
    return Broker(path)


@pytest.fixture
def box(app):
    with Sandbox() as sandbox:
        yield sandbox
