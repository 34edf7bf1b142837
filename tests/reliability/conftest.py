"""Fixtures of the reliability tests."""

import pytest

from embedq.broker import state
from embedq.broker.maintenance import gaps
from tests.reliability.harness import launcher


@pytest.fixture(scope="module", autouse=True)
def _stop_launcher():
    """Leave no child process to the tests of other modules."""
    yield
    launcher.stop()


@pytest.fixture
def short_gaps(monkeypatch):
    """Make queues record even the shortest gaps between their messages."""
    for module in (gaps, state):
        monkeypatch.setattr(module, "GAP_MIN", 1)
