"""Fixtures of the reliability tests."""

import pytest

from tests.reliability.harness import launcher


@pytest.fixture(scope="module", autouse=True)
def _stop_launcher():
    """Leave no child process to the tests of other modules."""
    yield
    launcher.stop()
