"""Conflicting calls on one message in a single group commit."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

import msgspec
import pytest

from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.maintenance.expiry import ExpireMessagesTask
from embedq.broker.maintenance.maintenance import SaveCounts
from embedq.broker.settlement.retries import LeaseExpiryTask
from embedq.clock import VirtualClock
from embedq.errors import StaleLease
from embedq.message import draft
from embedq.policy import QueuePolicy
from embedq.storage.writer import Task, split_batch
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.reliability.harness.engine_kills import memory_folder
from tests.reliability.harness.engine_workload import RecordedCalls, count_problems
from tests.reliability.harness.events import Elapsed, Event, body
from tests.reliability.harness.history_checker import HistoryChecker
from tests.reliability.harness.snapshot import read

pytestmark = pytest.mark.reliability

QUEUES = {
    "sole": (QueuePolicy(), ["default"]),
    "pair": (QueuePolicy(max_attempts=1), ["default", "other"]),
    "kept": (QueuePolicy(retain_ms=3_600_000), ["default"]),
}


class Scenario:
    """A queue with one leased and one waiting message, and calls that affect them."""

    def __init__(self, path, kind):
        self.path = path
        self.clock = VirtualClock()
        self.engine = open_engine(path, clock=self.clock, maintenance=False)
        self.history: list[Event] = []
        self.calls = RecordedCalls(self.engine, self.history.append)
        policy, groups = QUEUES[kind]
        self.queue = self.engine.queue(kind, policy)
        self.group, *self.others = [self.engine.group(self.queue, name) for name in groups]
        self.calls.put_many(self.queue, 2, 10)
        (self.lease,) = self.calls.claim(self.group, 1)
        self.waiting = self.lease.seq + 1
        self.kept_ms = 3_600_000
        self.new_group_start = None

    def ack(self):
        return self.calls.ack([self.lease])

    def fail(self):
        return self.calls.fail(self.lease)

    def reject(self):
        return self.calls.reject(self.lease)

    def release(self):
        return self.calls.release([self.lease])

    def claim(self):
        return self.calls.claim(self.group, 5)

    def cancel(self):
        return self.calls.cancel(self.queue, [self.lease.seq, self.waiting])

    def new_group(self):
        return self.engine.group(self.queue, "new")

    def expect_new_group_after_the_lease(self):
        """Record that the leased message had ended in every group when the new one was created."""
        self.new_group_start = self.lease.seq

    def retain(self):
        # An unchanged policy would commit nothing.
        self.kept_ms += 1000
        policy = msgspec.structs.replace(self.queue.policy, retain_ms=self.kept_ms)
        return self.engine.queue(self.queue.name, policy)

    def time_out(self):
        self.history.append(Elapsed())
        self.clock.advance(3600)
        self.engine.writer.run(LeaseExpiryTask(self.engine, self.group, [self.lease]))

    def problems(self):
        checker = HistoryChecker({"pair": 1})
        for event in self.history:
            checker.feed(event)
        snapshot = read(self.path)
        if self.new_group_start is not None:  # a floor need not cover a message that is deleted
            assert snapshot.states(self.new_group_start, self.queue.name, "new") == {"settled"}
            snapshot.groups[self.queue.name]["new"] = self.new_group_start
        return [*checker.problems(snapshot), *count_problems(self.engine, snapshot)]

    def close(self):
        self.engine.close()


@pytest.fixture(params=QUEUES)
def scenario(tmp_path, request):
    with memory_folder(tmp_path) as folder:
        scenario = Scenario(folder / "q.db", request.param)
        yield scenario
        scenario.close()


SETTLEMENTS = ("ack", "fail", "reject", "release")
CALLS = (*SETTLEMENTS, "claim", "cancel", "new_group", "retain", "time_out")
PAIRS = list(itertools.permutations(SETTLEMENTS, 2))


@pytest.mark.parametrize("names", list(itertools.product(CALLS, CALLS)), ids="-".join)
def test_two_calls_in_one_commit_are_serializable(scenario, names):
    first, second = (getattr(scenario, name) for name in names)
    results = together(scenario.engine, first, second)
    assert [error for error in results if isinstance(error, BaseException)] == []
    if names in {("ack", "new_group"), ("reject", "new_group")} and not scenario.others:
        scenario.expect_new_group_after_the_lease()
    assert scenario.problems() == []
    while scenario.calls.drain(scenario.group):
        assert scenario.problems() == []
    assert scenario.problems() == []


@pytest.mark.parametrize("names", PAIRS, ids="-".join)
def test_first_of_two_settlements_wins(scenario, names):
    engine, lease = scenario.engine, scenario.lease
    calls = {
        "ack": lambda: engine.ack(lease),
        "fail": lambda: engine.fail(lease),
        "reject": lambda: engine.reject(lease),
        "release": lambda: engine.release([lease]),
    }
    first, second = together(engine, *(calls[name] for name in names))
    assert first is None
    assert isinstance(second, StaleLease)


@pytest.mark.parametrize("expire_first", [True, False])
def test_message_that_expires_during_a_claim_is_dead_lettered_once(tmp_path, expire_first):
    clock = VirtualClock()
    with open_engine(tmp_path / "q.db", clock=clock, maintenance=False) as engine:
        queue = engine.queue("orders")
        group = engine.group(queue)
        engine.claim(group)  # so that later puts go straight to the ready index
        soon = engine.now_ms() + 1000
        engine.put_drafts(queue, [draft(body(1, 5), expires_at_ms=soon)])
        clock.advance(10)
        expire = ExpireMessagesTask(engine, [(queue, 1)])
        calls = [lambda: engine.claim(group, 1), lambda: engine.writer.run(expire)]
        results = together(engine, *(reversed(calls) if expire_first else calls))
        assert results[expire_first] == []
        assert (queue.stored, queue.dead, group.waiting) == (0, 1, 0)
        assert list(count_problems(engine, read(tmp_path / "q.db"))) == []


@pytest.mark.parametrize("end", ["fail", "release"])
def test_floor_saved_with_a_settlement_skips_no_message(scenario, end):
    engine, path = scenario.engine, scenario.path
    save = SaveCounts(engine, exact=False)
    together(engine, getattr(scenario, end), lambda: engine.writer.run(save))
    engine.store.close(clean=False)
    with open_engine(path, clock=scenario.clock, maintenance=False) as after:
        queue = after.queue(scenario.queue.name)
        delivered = after.claim(after.group(queue, scenario.group.name), 5)
        assert [lease.seq for lease in delivered] == sorted(
            [scenario.waiting] if (end, queue.name) == ("fail", "pair") else [1, scenario.waiting]
        )


def test_exclusive_task_splits_a_batch(tmp_path):
    class Exclusive(ExclusiveOpsTask):
        exclusive = True

    class Shared(ExclusiveOpsTask):
        exclusive = False

    tasks: list[Task] = [
        kind([])
        for kind in (Shared, Shared, Exclusive, Shared, Exclusive, Exclusive, Shared, Shared)
    ]
    assert [len(part) for part in split_batch(tasks)] == [2, 1, 1, 1, 1, 2]


def together(engine: Engine, *calls: Callable[[], object]) -> list[object]:
    """Run calls in separate threads so that they share one commit, in the given order.

    Returns the result or the exception of each call.
    """
    results: list[object] = [None] * len(calls)

    def make(number: int, call: Callable[[], object]) -> None:
        try:
            results[number] = call()
        except BaseException as error:  # noqa: BLE001
            results[number] = error

    handed: list[object] = []
    threads = []
    with engine.writer.lock, _watched(engine, handed):
        for number, call in enumerate(calls):
            thread = threading.Thread(target=make, args=(number, call), daemon=True)
            thread.start()
            threads.append(thread)
            # The writer thread takes the first task and waits for the lock; the others queue up.
            wait_until(
                lambda thread=thread, number=number: len(handed) > number or not thread.is_alive(),
                interval=0.0002,
            )
            if len(handed) <= number:
                raise AssertionError(f"a call committed nothing: {results[number]!r}")
    for thread in threads:
        thread.join(TIMEOUT_S)
        if thread.is_alive():
            raise AssertionError("a call did not return")
    return results


@contextmanager
def _watched(engine: Engine, handed: list[object]) -> Iterator[None]:
    """Append each task that is submitted to the writer thread to `handed`."""
    writer = engine.writer
    hand_over = writer._hand_over

    def watched(task: Task) -> None:
        hand_over(task)
        handed.append(task)

    with patch.object(writer, "_hand_over", watched):
        yield
