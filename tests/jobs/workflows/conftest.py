"""Brokers for the workflow tests."""

import pytest

from embedq import Broker
from embedq.jobs.workflows import task_scheduler, turns
from embedq.testing import Sandbox
from tests.jobs.conftest import job_folder, job_location  # noqa: F401


@pytest.fixture
def app(path):
    """A broker whose jobs run in the `box` fixture."""
    return Broker(path)


@pytest.fixture
def box(app):
    with Sandbox() as sandbox:
        yield sandbox


class Service:
    """A function that raises `error` in its first calls, and then returns its number of calls."""

    def __init__(self, failures=0, error=ConnectionError):
        self.calls, self._failures, self._error = 0, failures, error

    def __call__(self):
        self.calls += 1
        if self.calls <= self._failures:
            raise self._error(f"call {self.calls} failed")
        return self.calls


@pytest.fixture
def short_waits(monkeypatch):
    """Shorten the real time for which a replay waits for a stored step."""
    monkeypatch.setattr(turns, "UNREACHED_S", 0.01)
    monkeypatch.setattr(task_scheduler, "_SANDBOX_S", 0.01)
