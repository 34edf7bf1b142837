"""Quotas together with other features, in the sandbox."""

import sqlite3
from contextlib import closing
from itertools import pairwise

import pytest

import embedq
from embedq import Batch, Broker, RetryPolicy, Snooze
from embedq.testing import Sandbox


class App:
    """A broker with a quota of 10 a minute, and a record of the starts."""

    def __init__(self, broker, box):
        self.broker, self.box, self.starts = broker, box, []
        self.quota = broker.quota("vendor", rate="10/m")
        self._began = box.now

    def record(self, cost):
        self.starts.append((round((self.box.now - self._began).total_seconds()), cost))
        return cost

    def job(self, name="use", **options):
        def use(cost: int) -> int:
            return self.record(cost)

        return self.broker.job(use, name=name, quota=self.quota, cost=lambda cost: cost, **options)

    def run(self):
        self.box.advance("10m")
        return self.starts


@pytest.fixture
def app(path):
    broker = Broker(path)
    with Sandbox() as box:
        yield App(broker, box)


@pytest.mark.parametrize(("old", "new", "start"), [(1, 8, 60), (8, 1, 10)])
def test_replaced_debounced_call_has_its_new_cost(app, old, new, start):
    use = app.job()
    use.enqueue(5)
    debounced = use.using(unique_key="k", debounce="5s")
    debounced.enqueue(old)
    app.box.run_until_idle()
    app.quota.hold("6s")
    app.box.advance("5s")  # the call is now due, and waits for the quota
    debounced.enqueue(new)
    assert app.run() == [(0, 5), (start, new)]


def test_duplicate_of_a_unique_call_costs_nothing(app):
    use = app.job()
    for cost in (4, 9):
        use.using(unique_key="k").enqueue(cost)
    use.enqueue(6)
    assert app.run() == [(0, 4), (0, 6)]


def test_ordering_key_keeps_its_order(app):
    use = app.job()
    for cost in (6, 7, 1):
        use.using(ordering_key="k").enqueue(cost)
    assert app.run() == [(0, 6), (60, 7), (60, 1)]


@pytest.mark.parametrize("by_name", [False, True])
def test_continuation_has_its_own_cost(app, by_name):
    @app.broker.job(name="page", quota=app.quota, cost=lambda costs: costs[0])
    def page(costs: list[int]) -> None:
        app.record(costs[0])
        if costs[1:]:
            embedq.continue_as(page.call(costs[1:]))

    (app.broker.jobs.named("page", page.queue) if by_name else page).enqueue([2, 9, 1, 10])
    assert app.run() == [(0, 2), (60, 9), (60, 1), (120, 10)]


@pytest.mark.parametrize("queue", ["parents", "children"])
def test_parent_gives_its_slot_to_its_children(app, queue):
    app.quota.set(concurrency=1)
    use = app.job(queue="children")

    @app.broker.job(queue=queue, quota=app.quota, cost=0)
    def parent() -> list[int]:
        return embedq.gather("all", [use.call(cost) for cost in (6, 7, 3)])

    handle = parent.enqueue()
    assert app.run() == [(0, 6), (60, 7), (60, 3)]
    assert handle.result(0) == [6, 7, 3]


def test_calls_of_a_batch_have_their_own_costs(app):
    use = app.job()
    handle = app.broker.jobs.enqueue_batch([use.call(cost) for cost in (6, 7, 3)])
    assert app.run() == [(0, 6), (60, 7), (60, 3)]
    assert handle.result(0) == [6, 7, 3]


def test_hold_with_snooze_delays_the_other_calls(app):
    @app.broker.job(quota=app.quota, retry=RetryPolicy(1))
    def call(number: int) -> None:
        app.record(number)
        if len(app.starts) == 1:
            app.quota.hold("30s")
            raise Snooze("30s")

    call.enqueue(1)
    call.enqueue(2)
    assert sorted(app.run()) == [(0, 1), (30, 1), (30, 2)]


def test_scheduled_calls_have_their_cost(app):
    app.broker.schedule(every="30s", args=(8,))(app.job())
    times = [at for at, _ in app.run()]
    assert len(times) > 5
    assert all(later - at >= 60 for at, later in pairwise(times))


def test_failure_handler_has_its_own_cost(app):
    @app.broker.job(quota=app.quota, cost=lambda: 2, retry=RetryPolicy(1))
    def fail() -> None:
        raise ValueError(app.record(2))

    @fail.on_failure
    @app.broker.job(quota=app.quota, cost=lambda status: 9)
    def report(status: embedq.JobStatus) -> None:
        app.record(9)

    fail.enqueue()
    assert app.run() == [(0, 2), (60, 9)]


def test_call_by_name_above_the_rate_fails_and_can_be_redriven(app):
    use = app.job()
    named = app.broker.jobs.named("use", use.queue)
    handle = named.enqueue(11)
    named.enqueue(10)
    assert app.run() == [(0, 10)]
    with pytest.raises(embedq.JobFailed, match="exceeds the whole rate of quota 'vendor'"):
        handle.result(0)
    app.quota.set(rate="11/m")
    assert handle.redrive()
    assert app.run() == [(0, 10), (600, 11)]


def test_edited_dead_letter_has_its_new_cost(app):
    @app.broker.job(name="check", quota=app.quota, cost=lambda cost: cost, retry=RetryPolicy(1))
    def check(cost: int) -> None:
        if app.record(cost) == 2:
            raise ValueError(cost)

    handle = check.enqueue(2)
    app.box.run_until_idle()
    dead = app.broker.queue("check").dead
    dead.redrive_edited(handle.id, check.call(9).body)
    assert app.run() == [(0, 2), (60, 9)]


def test_calls_from_an_outbox_have_their_costs(app, tmp_path):
    use = app.job()
    app.broker.outbox(lambda: sqlite3.connect(tmp_path / "shop.db")).create_table()
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db, db:
        for cost in (6, 7):
            use.using(transaction=db).enqueue(cost)
    assert app.run() == [(0, 6), (60, 7)]


def test_explicit_key_is_the_only_key_of_a_call_without_a_cost(sandbox_storage, app):
    use = app.job(limit_key=lambda cost: "computed")
    named = app.broker.jobs.named("use", use.queue)
    explicit, computed = named.using(limit_key="explicit").enqueue(1), named.enqueue(2)
    app.run()
    for key, handle in {"explicit": explicit, "computed": computed}.items():
        assert [each.id for each in app.broker.jobs.list(limit_key=key)] == [handle.id]


def test_each_consumer_group_pays_for_its_delivery(app):
    queue = app.broker.queue("numbers", int)
    for group in ("first", "second"):
        options = {"group": group, "quota": app.quota, "cost": lambda number: number}
        queue.consumer(**options)(lambda number: app.record(number) and None)
    app.box.run_until_idle()
    queue.put(6)
    assert app.run() == [(0, 6), (60, 6)]


def test_batch_consumer_pays_for_each_message(app):
    queue = app.broker.queue("numbers", int)

    @queue.consumer(batch=10, linger="1s", quota=app.quota, cost=lambda number: number)
    def handle(numbers: Batch[int]) -> None:
        app.record(sum(numbers))

    queue.put_many([4, 4, 4, 4, 4])
    starts = app.run()
    assert [cost for _, cost in starts] == [8, 8, 4]
    assert [at // 60 for at, _ in starts] == [0, 1, 2]


def test_fair_keys_take_turns_with_their_costs(app):
    use = app.job(fair=True, limit_key=lambda cost: cost)
    for cost in (2, 2, 2, 9, 9):
        use.enqueue(cost)
    assert app.run() == [(0, 2), (60, 9), (120, 2), (180, 9), (240, 2)]


def test_get_obeys_the_quota_of_the_group(app):
    queue = app.broker.queue("numbers", int)
    queue.consumer(quota=app.quota, cost=6)(lambda number: app.record(number) and None)
    queue.put(1)
    app.box.run_until_idle()
    queue.put(2)
    with pytest.raises(embedq.Empty):
        queue.get(timeout=0)
    app.quota.set(rate="12/m")
    assert queue.get(timeout=0).body == 2
