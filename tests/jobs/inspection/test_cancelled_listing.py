"""`embedq jobs list` marks the jobs that are being cancelled with cleanup."""

import re
import threading

import pytest

from embedq import Broker, JobCancelled, wait_for
from tests.cli.conftest import Command
from tests.processes import TIMEOUT_S


@pytest.mark.slow
def test_state_shows_the_progress_of_a_cleanup(location):
    def listed_state():
        return re.search(r" order +(.+?)  ", Command(location).ok("jobs", "list"))[1]

    started, proceed = threading.Event(), threading.Event()
    broker = Broker(location, durability="normal")

    @broker.job(name="order", queue="q")
    def order() -> None:
        started.set()
        proceed.wait(TIMEOUT_S)
        try:
            wait_for("paid")
        except JobCancelled:
            wait_for("refunded")
            raise

    with broker:
        handle = order.enqueue()
        assert started.wait(TIMEOUT_S)
        assert listed_state() == "running"
        handle.cancel(cleanup=True)
        assert listed_state() == "running (cleanup requested)"
        proceed.set()
        broker.join(TIMEOUT_S)
        assert listed_state() == "suspended (cleaning up)"
        handle.signal("refunded")
        broker.join(TIMEOUT_S)
        assert listed_state() == "cancelled"
