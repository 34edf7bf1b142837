"""Batches with several messages of an ordering key, and the `linger` of waiting messages."""

import threading
from dataclasses import dataclass

import pytest

from embedq import Batch, Broker, InvalidOption, Message, RetryPolicy
from embedq.message import draft
from embedq.testing import Sandbox
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


def put(env, numbers, key="k", **options):
    drafts = [draft(b"%d" % number, 2, ordering_key=key, **options) for number in numbers]
    env.engine.put_drafts(env.queue, drafts)


def consume(env, kind="thread", **options):
    def thread(numbers: list[int]):
        env.seen.append(numbers)

    async def task(numbers: list[int]):
        env.seen.append(numbers)

    env.consume(thread if kind == "thread" else task, **options)


def advance_wall_clock(env, monkeypatch):
    for backend in {env.engine, env.backend}:
        monkeypatch.setattr(backend, "now_ms", lambda now=backend.now_ms: now() + 7_200_000)


@pytest.mark.parametrize("kind", ["thread", "task"])
@pytest.mark.parametrize("limit", [None, 1], ids=["ordering_key", "concurrency_per_key"])
def test_message_that_has_waited_does_not_linger(env, monkeypatch, kind, limit):
    put(env, range(3), None if limit else "k", headers={"limit-key": "k"})
    advance_wall_clock(env, monkeypatch)
    consume(env, kind, batch=100, linger="1h", concurrency_per_key=limit)
    env.until(env.drained)
    assert env.seen == [[0], [1], [2]]


@pytest.mark.parametrize("kind", ["thread", "task"])
def test_batch_has_consecutive_messages_of_each_key(env, kind):
    put(env, range(5))
    put(env, range(10, 12), "other")
    put(env, [20], None)
    consume(env, kind, batch=5, batch_per_key=3)
    env.until(env.drained)
    assert env.seen == [[0, 10, 20, 1, 2], [3, 11, 4]]


def test_messages_that_arrive_during_linger_fill_the_batch(env):
    consume(env, batch=4, batch_per_key=4, linger="1h")
    for number in range(4):
        env.until(lambda count=number: len(env.group.leases) == count)
        put(env, [number], None if number == 2 else "k")
    env.until(env.drained)
    assert env.seen == [[0, 1, 2, 3]]


def test_successors_of_a_message_that_expires_during_linger_are_claimed_again(env, monkeypatch):
    put(env, [0], expires_at_ms=env.engine.now_ms() + 3_600_000)
    put(env, [1])
    consume(env, batch=3, batch_per_key=3, linger="1h")
    env.until(lambda: len(env.group.leases) == 2 and env.group.waiters)
    advance_wall_clock(env, monkeypatch)
    env.until(env.drained)
    assert (env.seen, [row.reason for row in env.dead()]) == ([[1]], ["expired"])


def test_failing_message_is_the_only_dead_letter(env):
    def handle(batch: Batch[int]):
        env.seen.append([(each.body, each.attempt) for each in batch.deliveries])
        if 1 in batch:
            raise ValueError

    put(env, range(3))
    env.consume(handle, batch=9, batch_per_key=9, retry=RetryPolicy(2, base=0))
    env.until(env.drained)
    assert env.seen == [[(0, 1), (1, 1), (2, 1)], [(0, 2)], [(1, 1), (2, 1)], [(1, 2)], [(2, 1)]]
    assert [row.body for row in env.dead()] == [b"1"]


def test_stuck_handler_uses_an_attempt_of_only_the_first_message(env):
    finished = threading.Event()

    def handle(numbers: list[int]):
        if 0 in numbers:
            finished.wait(TIMEOUT_S)

    put(env, range(3))
    env.consume(handle, batch=9, batch_per_key=9, timeout=0.5, retry=RetryPolicy(1))
    env.until(lambda: env.count("stuck_slot"))
    assert len(env.group.leases) == 3
    finished.set()
    env.until(env.drained)
    assert [row.body for row in env.dead()] == [b"0"]


@dataclass
class Reading:
    number: int

    def __post_init__(self):
        if self.number == 1:
            raise SystemExit  # an ordinary exception would dead-letter the message at once


def test_message_whose_decoding_is_retried_ends_the_batch(env):
    def handle(readings: list[Reading]):
        env.seen.append([each.number for each in readings])

    drafts = [draft(b'{"number": %d}' % number, 2, ordering_key="k") for number in range(4)]
    env.engine.put_drafts(env.queue, drafts)
    env.consume(handle, batch=9, batch_per_key=9, retry=RetryPolicy(2, base=0))
    env.until(env.drained)
    assert (env.seen, len(env.dead())) == ([[0], [2, 3]], 1)


def test_sandbox_has_the_same_batches():
    with Sandbox() as sandbox:
        queue, seen = Broker("q.db").queue("q", int), []
        queue.consumer(batch=9, batch_per_key=3)(lambda batch: seen.append(list(batch)))
        queue.put_many(range(4), ordering_key="k")
        sandbox.run_until_idle()
        assert seen == [[0, 1, 2], [3]]


def test_rate_allows_one_message_per_key_with_one_warning(env, caplog):
    put(env, range(3))
    consume(env, batch=9, batch_per_key=9, rate="100/s")
    wait_until(env.drained)
    assert env.seen == [[0], [1], [2]]
    (warning,) = (text for text in caplog.messages if "one message per ordering key" in text)
    assert "because it has a rate" in warning


@pytest.mark.parametrize("options", [{"batch_per_key": 2}, {"batch": 2, "batch_per_key": 0}])
def test_invalid_batch_per_key(broker, options):
    with pytest.raises(InvalidOption, match="batch_per_key must be"):
        broker.queue("q").consumer(**options)(lambda batch: None)


def test_message_annotation_names_delivery(broker):
    def handle(message: Message): ...

    with pytest.raises(InvalidOption, match="'message' is a Message") as caught:
        broker.queue("q").consumer(handle)
    assert "Delivery" in caught.value.hint
