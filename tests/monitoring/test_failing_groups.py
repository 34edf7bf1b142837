"""A group whose latest attempts have failed is shown as failing, with or without a host."""

import pytest

import embedq.web
from embedq import Broker
from embedq.storage.read.history import is_failing
from tests.cli.conftest import Command
from tests.polling import wait_until
from tests.web.harness import TOKEN, Client, text_of


def fail(queue, count, group="default"):
    for _ in range(count):
        queue.get(group=group, timeout=60).nack(delay="1h")


def status(queue):
    return {each.name: (each.consecutive_failures, each.failing) for each in queue.stats().groups}


def stored_status(location):
    (queue,) = Command(location).json("stats")["queues"]
    return {g["name"]: (g["consecutive_failures"], g["failing"]) for g in queue["groups"]}


def overview(broker):
    return text_of(Client(embedq.web.app(broker, token=TOKEN)).page("/"))


@pytest.mark.parametrize(
    ("failures", "unsettled", "dead", "expected"),
    [
        (0, 1, 1, False),
        (1, 1, 0, True),
        (2, 100, 0, False),
        (3, 100, 0, True),
        (2, 0, 2, False),
        (3, 0, 3, True),
        (100, 0, 0, False),
    ],
)
def test_rule(failures, unsettled, dead, expected):
    assert is_failing(failures, unsettled, dead) is expected


@pytest.mark.slow
def test_only_the_group_without_successes_is_failing(broker):
    queue = broker.queue("orders")
    for name in ("mail", "billing"):
        queue.group(name, start="beginning")
    queue.put_many(range(10))
    for _ in range(3):
        fail(queue, 1, "mail")
        queue.get(group="billing").ack()
    assert status(queue) == {"mail": (3, True), "billing": (0, False)}
    assert "Failing" in overview(broker)
    queue.get(group="mail").ack()
    fail(queue, 1, "mail")
    assert status(queue)["mail"] == (1, False)
    assert "Failing" not in overview(broker)


@pytest.mark.parametrize("has_dead_letters", [False, True])
def test_empty_queue_is_failing_only_with_dead_letters(queue, has_dead_letters):
    queue.put_many([b"x"] * 3)
    if has_dead_letters:
        for _ in range(3):
            queue.get().reject("no")
    else:
        fail(queue, 3)
        queue.purge()
    assert status(queue) == {"default": (3, has_dead_letters)}


@pytest.mark.slow
def test_status_survives_restarts_until_a_success(location):
    with Broker(location, durability="normal") as broker:
        broker.queue("orders").put_many(range(5))
        fail(broker.queue("orders"), 3)
    assert stored_status(location) == {"default": (3, True)}
    assert "failing" in Command(location).ok("stats")
    assert "failing" in Command(location).ok("queues")
    with Broker(location, durability="normal") as broker:
        assert status(broker.queue("orders")) == {"default": (3, True)}
        broker.queue("orders").get().ack()
    assert stored_status(location) == {"default": (0, False)}


@pytest.mark.slow
def test_failures_of_a_client_are_saved_before_the_history_is_due(location, monkeypatch):
    monkeypatch.setattr("embedq.broker.monitoring.recorder.SAVE_EVERY_S", 1e9)
    with Broker(location) as host:
        host.wait_until_served()
        with Broker(location, role="client") as client:
            queue = client.queue("orders")
            queue.put_many(range(5))
            fail(queue, 3)
            assert status(queue) == {"default": (3, True)}
            wait_until(lambda: stored_status(location) == status(queue), interval=0.05)
