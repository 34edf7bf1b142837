"""Wall-clock jumps while consumers run affect timestamps but not durations."""

import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

from embedq import Batch, Broker, Delivery, Empty, Queue, RetryPolicy
from embedq.clock import SystemClock
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = [pytest.mark.reliability, pytest.mark.slow]

DAY = 86_400.0

jumps = pytest.mark.parametrize("jump", [DAY, -DAY], ids=["forward", "backward"])


class JumpingClock(SystemClock):
    """The system clock with an adjustable wall-clock offset."""

    __slots__ = ("offset",)

    def __init__(self) -> None:
        self.offset = 0.0

    def time(self) -> float:
        return time.time() + self.offset


class Harness:
    """A broker with a jumping clock, and the deliveries its handlers received."""

    def __init__(self, path) -> None:
        self.clock = JumpingClock()
        self.broker = Broker(path, clock=self.clock)
        self.seen: list[tuple[str, int]] = []
        self.unblock = threading.Event()
        self.timeout = TIMEOUT_S

    def queue(self, name: str = "orders", **options) -> Queue[str]:
        retry = options.pop("retry", RetryPolicy(base=0, cap=0))
        return self.broker.queue(name, str, retry=retry, **options)

    def hold(self, body: str, delivery: Delivery[str]) -> None:
        self.seen.append((body, delivery.attempt))
        self.unblock.wait(TIMEOUT_S)

    def until(self, condition: Callable[[], object]) -> None:
        wait_until(condition, self.timeout)

    def done(self, name: str = "orders") -> bool:
        group = self.queue(name).stats().groups[0]
        return not group.waiting and not group.leased


@pytest.fixture
def harness(tmp_path):
    instance = Harness(tmp_path / "q.db")
    yield instance
    instance.unblock.set()
    instance.broker.stop()


def check_a_running_handler(harness: Harness, jump: float) -> None:
    orders = harness.queue(lease="200ms")
    orders.consumer(concurrency=2, timeout="1h")(harness.hold)
    orders.put("a")
    harness.broker.start()
    harness.until(lambda: harness.seen)
    harness.clock.offset += jump
    engine: Any = harness.broker.backend
    (lease,) = engine.queues["orders"].groups[0].leases.values()
    first = lease.deadline
    # Wait for several renewals.
    harness.until(lambda: lease.deadline > first + 0.4 or len(harness.seen) > 1)
    assert lease.deadline < first + DAY / 2
    harness.unblock.set()
    harness.until(harness.done)
    assert harness.seen == [("a", 1)]
    assert orders.stats().dead == 0


@jumps
def test_a_running_handler_keeps_its_message_and_its_timeout(harness, jump):
    check_a_running_handler(harness, jump)


@jumps
def test_harness_detects_leases_on_the_wall_clock(harness, jump, monkeypatch):
    monkeypatch.setattr(JumpingClock, "monotonic", JumpingClock.time)
    harness.timeout = 1.0
    with pytest.raises(AssertionError):
        check_a_running_handler(harness, jump)


@jumps
def test_get_timeout_ignores_a_jump(harness, jump, monkeypatch):
    orders = harness.queue()
    orders.put("later", delay="10d")
    timeouts = []

    def wait(waiter, timeout=None):
        """Simulate a jump and a spurious wakeup, then a timeout."""
        timeouts.append(timeout)
        harness.clock.offset = jump
        return len(timeouts) == 1

    monkeypatch.setattr("embedq.broker.state.Waiter.wait", wait)
    with pytest.raises(Empty):
        orders.get(timeout=3600)
    assert 0 < timeouts[1] <= timeouts[0] <= 3600


@jumps
def test_batch_linger_ignores_a_jump(harness, jump):
    orders = harness.queue()

    @orders.consumer(batch=100, linger="300ms")
    def load(batch: Batch[str]) -> None:
        harness.seen.append((",".join(batch), len(batch)))

    harness.broker.start()
    orders.put("a")
    harness.clock.offset += jump
    orders.put("b")
    harness.until(harness.done)
    assert ",".join(bodies for bodies, _ in harness.seen) == "a,b"


@jumps
def test_shutdown_grace_period_ignores_a_jump(harness, jump):
    orders = harness.queue()

    @orders.consumer
    def hold(body: str, delivery: Delivery[str]) -> None:
        harness.seen.append((body, delivery.attempt))
        if delivery.cancelled.wait(TIMEOUT_S):
            raise RuntimeError("not done")

    orders.put("a")
    harness.broker.start()
    harness.until(lambda: harness.seen)
    harness.clock.offset += jump
    report = harness.broker.stop(grace=0.2)
    assert report is not None
    assert (report.released, report.stuck) == (1, 0)
    assert 0 <= report.seconds < DAY / 2  # does not include the jump


def test_a_retry_moves_with_the_clock(harness):
    orders = harness.queue(retry=RetryPolicy(base="10h", cap="10h", jitter="none"))

    @orders.consumer
    def work(body: str, delivery: Delivery[str]) -> None:
        harness.seen.append((body, delivery.attempt))
        if delivery.attempt == 1:
            raise ValueError

    orders.put("a")
    harness.broker.start()
    harness.until(lambda: harness.broker.backend.events.count("retried"))
    harness.clock.offset += DAY
    harness.until(harness.done)
    assert harness.seen == [("a", 1), ("a", 2)]


def test_message_that_expires_through_a_jump_is_not_handled(harness):
    orders = harness.queue()
    orders.consumer(harness.hold)
    orders.pause()
    orders.put("a", ttl="1h")
    harness.broker.start()
    harness.clock.offset += DAY
    orders.resume()
    harness.until(lambda: orders.stats().dead)
    assert harness.seen == []
    assert [letter.reason for letter in orders.dead.list()] == ["expired"]


@pytest.mark.parametrize(
    ("jump", "reason"), [(DAY, "age"), (-DAY, "max_attempts")], ids=["forward", "backward"]
)
def test_age_follows_the_wall_clock_and_is_never_negative(harness, jump, reason):
    orders = harness.queue(retry=RetryPolicy(max_attempts=3, base=0, cap=0, max_age="1h"))
    ages = []

    @orders.consumer
    def work(body: str, delivery: Delivery[str]) -> None:
        harness.seen.append((body, delivery.attempt))
        ages.append(delivery.age_s)
        raise ValueError

    orders.put("a")
    harness.clock.offset += jump
    harness.broker.start()
    harness.until(lambda: orders.stats().dead)
    assert [letter.reason for letter in orders.dead.list()] == [reason]
    assert min(ages) >= 0
    assert len(harness.seen) == (1 if jump > 0 else 3)
