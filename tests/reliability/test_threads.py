"""Concurrent calls from 16 threads keep the messages and the counters consistent."""

import os
import sys
import threading

import pytest

from embedq.broker.host import open_engine
from tests.reliability.harness.engine_workload import (
    MAX_ATTEMPTS,
    RecordedCalls,
    count_problems,
    mix,
)
from tests.reliability.harness.events import Closed
from tests.reliability.harness.history_checker import HistoryChecker
from tests.reliability.harness.snapshot import read

pytestmark = pytest.mark.reliability

THREADS, CALLS = 16, 3000 if os.environ.get("EMBEDQ_TEST_LONG") else 1000


@pytest.fixture
def fast_switching():
    """Make the interpreter switch threads much more often than usual."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(before)


class Journal:
    """A thread-safe list of events."""

    def __init__(self):
        self._lock = threading.Lock()
        self.events = []

    def log(self, event):
        with self._lock:
            self.events.append(event)


def run(engine, seed, calls=CALLS):
    journal = Journal()
    steps = iter(range(calls))
    lock = threading.Lock()

    def keep_running():
        with lock:
            return next(steps, None) is not None

    mix(RecordedCalls(engine, journal.log), seed, THREADS, keep_running)
    return journal.events


def problems_of(path, engine, events):
    checker = HistoryChecker(MAX_ATTEMPTS)
    for event in events:
        checker.feed(event)
    snapshot = read(path)
    return [*checker.problems(snapshot), *count_problems(engine, snapshot)], checker


@pytest.mark.parametrize("durability", ["full", "normal"])
def test_many_threads_conserve_every_message(tmp_path, fast_switching, durability):
    path = tmp_path / "q.db"
    with open_engine(path, durability=durability) as engine:
        events = run(engine, durability)
        problems, checker = problems_of(path, engine, events)
        assert problems == []
        assert checker.confirmed > CALLS / 10
        assert checker.settled > CALLS / 10
    checker.feed(Closed())
    assert checker.problems(read(path)) == []


def test_wrong_counter_is_detected(tmp_path, fast_switching):
    path = tmp_path / "q.db"
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("sole")
        forgotten = iter(range(10))
        applied = type(queue).put_applied

        def forgets(self, op):
            applied(self, op)
            if next(forgotten, None) == 5:
                self.stored -= 1

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(type(queue), "put_applied", forgets)
            events = run(engine, "forgets", 200)
        problems, _ = problems_of(path, engine, events)
    assert any("the engine counts" in problem for problem in problems)
