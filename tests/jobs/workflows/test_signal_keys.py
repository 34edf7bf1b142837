"""Signals with a dedup key."""

import random

import pytest

from embedq import Broker, JobNotFound, RetryPolicy, continue_as, first, step, wait_for
from embedq.errors import InvalidName
from tests.polling import wait_until


def declare_subscription(broker, **options):
    shipped = []

    @broker.job(name="subscription", retry=RetryPolicy(max_attempts=1), **options)
    def subscription(month: int, months: int) -> None:
        step("ship", shipped.append, wait_for("paid", int))
        if month < months:
            continue_as(subscription.call(month + 1, months))

    return subscription, shipped


@pytest.mark.parametrize("seed", range(10))
def test_each_event_is_received_once_however_it_is_repeated(app, box, seed):
    choose = random.Random(seed)
    subscription, shipped = declare_subscription(app)
    handle = subscription.enqueue(1, 8)
    amounts = [choose.choice([10, 20]) for _ in range(8)]
    received = []
    while len(received) < 8:
        event = choose.randrange(8)
        is_accepted = handle.signal("paid", amounts[event], dedup_key=f"event-{event}")
        assert is_accepted or event not in received
        if is_accepted and event not in received:
            received.append(event)
        if choose.random() < 0.5:
            box.run_until_idle()
    box.run_until_idle()
    assert shipped == [amounts[event] for event in received]
    assert handle.status().state == "succeeded"
    assert handle.signal("paid", amounts[0], dedup_key="event-0")
    assert not handle.signal("paid", amounts[0], dedup_key="event-8")


def test_key_decides_whatever_the_value_and_belongs_to_one_job_and_name(app, box):
    subscription, shipped = declare_subscription(app)
    one, other = subscription.enqueue(1, 3), subscription.enqueue(1, 3)
    assert one.signal("other", 0, dedup_key="key")
    for handle, value in [(one, 1), (one, 2), (other, 3)]:
        assert handle.signal("paid", value, dedup_key="key")
        box.run_until_idle()
    assert shipped == [1, 3]


def test_failed_job_accepts_a_correction_and_keeps_its_keys_in_a_redrive(app, box):
    subscription, shipped = declare_subscription(app)
    handle = subscription.enqueue(1, 3)
    for value, key in [(1, "first"), ("two", "second")]:
        assert handle.signal("paid", value, dedup_key=key)
        box.run_until_idle()
    assert handle.status().state == "failed"
    assert not handle.signal("paid", 2, dedup_key="second")
    for _ in range(2):
        assert handle.signal("paid", 2, dedup_key="second", replace=True)
    for value, key in [(9, "first"), ("two", "second")]:
        assert not handle.signal("paid", value, dedup_key=key, replace=True)
    assert handle.signal("paid", "two", dedup_key="second")  # a late repeat of the event
    app.jobs.redrive([handle.id])
    box.run_until_idle()
    [redriven] = app.jobs.list(state="suspended")
    assert app.get_job(redriven.id).signal("paid", 1, dedup_key="first")
    assert not handle.signal("paid", 3, dedup_key="second", replace=True)
    box.run_until_idle()
    assert shipped == [1, 2]


@pytest.mark.parametrize("seed", range(20))
def test_no_event_replaces_another_while_the_job_is_failed(app, box, seed):
    choose, shipped, outages = random.Random(seed), [], set()

    def check(place):
        if place in outages:
            raise ConnectionError(place)

    @app.job(retry=RetryPolicy(max_attempts=1))
    def subscription() -> None:
        check("before the wait")
        if seed % 2:
            _, amount = first("race", signals=["paid"], timeout="1h")
        else:
            amount = wait_for("paid", int, timeout="1h")
        check("after the wait")
        step("ship", lambda: check("in the step") or shipped.append(amount))
        continue_as(subscription.call())

    def recover():
        outages.clear()
        if handle.status().state == "failed":
            app.jobs.redrive([handle.id])
        box.run_until_idle()

    handle, received = subscription.enqueue(), []
    for event in range(15):
        amount = choose.choice([10, 20])
        if handle.signal("paid", amount, dedup_key=f"event-{event}"):
            received.append(amount)
        if choose.random() < 0.3:
            recover()
        outages.add(
            choose.choice(["before the wait", "after the wait", "in the step", None, None])
        )
        box.advance(choose.choice(["1s", "1s", "2h"]))
    recover()
    assert shipped == received


@pytest.mark.parametrize("correction_key", ["first", None])
def test_event_of_the_wrong_type_is_corrected_before_the_next_is_accepted(
    app, box, correction_key
):
    subscription, shipped = declare_subscription(app)
    handle = subscription.enqueue(1, 3)
    assert handle.signal("paid", "one", dedup_key="first")
    box.run_until_idle()
    assert "replace=True" in handle.status().error.message
    assert not handle.signal("paid", 2, dedup_key="second")
    assert handle.signal("paid", 1, dedup_key=correction_key, replace=True)
    app.jobs.redrive([handle.id])
    for value, key in [(1, "first"), (2, "second")]:
        box.run_until_idle()
        assert handle.signal("paid", value, dedup_key=key)
    box.run_until_idle()
    assert shipped == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize(("window", "days"), [("10m", 30), ("40d", 40)])
def test_key_expires_after_30_days_or_the_window_of_the_queue(app, box, window, days):
    app.queue("subscription", dedup_window=window)
    subscription, shipped = declare_subscription(app)
    handle, counts = subscription.enqueue(1, 3), []
    for wait in (f"{days - 1}d", "2d", "1s"):
        assert handle.signal("paid", 1, dedup_key="key")
        box.advance(wait)
        counts.append(len(shipped))
    assert counts == [1, 1, 2]


def test_invalid_key_and_missing_job_are_errors(app, box):
    subscription, _ = declare_subscription(app)
    handle = subscription.enqueue(1, 1)
    with pytest.raises(InvalidName, match="dedup_key"):
        handle.signal("paid", 1, dedup_key="")
    app.queue("subscription").purge()
    with pytest.raises(JobNotFound):
        handle.signal("paid", 1, dedup_key="key")


def test_key_of_a_client_outlasts_its_host(job_location):
    def send(value, key):
        with Broker(job_location) as client:
            assert client.get_job(job_id).signal("paid", value, dedup_key=key)

    with Broker(job_location) as host:
        subscription, shipped = declare_subscription(host)
        job_id = subscription.enqueue(1, 3).id
        send(1, "first")
        wait_until(lambda: host.get_job(job_id).status().args == [2, 3])
    with Broker(job_location) as host:
        _, shipped_later = declare_subscription(host)
        send(1, "first")
        send(2, "second")
        wait_until(lambda: shipped_later)
    assert (shipped, shipped_later) == ([1], [2])
