"""The rules of quotas, in virtual time."""

import pytest

from embedq import Broker, Snooze, gather
from embedq.testing import Sandbox


class App:
    """A broker whose jobs and consumers record when they start."""

    def __init__(self, sandbox, broker):
        self.sandbox, self.broker = sandbox, broker
        self.starts = []
        self._began = sandbox.now

    def record(self, name, *details):
        self.starts.append(
            (round((self.sandbox.now - self._began).total_seconds()), name, *details)
        )

    def job(self, name, **options):
        def run(tenant: str = "", cost: int = 1) -> None:
            self.record(name, *filter(None, [tenant]))

        return self.broker.job(run, name=name, **options)

    def times(self, name):
        return [at for at, each, *_ in self.starts if each == name]


def by_tenant(tenant, cost):
    return tenant


def by_cost(tenant, cost):
    return cost


@pytest.fixture
def app(tmp_path):
    with Sandbox() as sandbox:
        yield App(sandbox, Broker(tmp_path / "app.db"))


#: Runs a test on each store. The fixture must precede `app`.
on_each_store = pytest.mark.usefixtures("sandbox_storage")


@on_each_store
def test_jobs_and_consumers_of_different_queues_share_a_rate(app):
    vendor = app.broker.quota("vendor", rate="5/10s")
    first, second = app.job("first", quota=vendor), app.job("second", quota=vendor)
    mails = app.broker.queue("mails")
    mails.consumer(quota=vendor)(lambda body: app.record("mails"))
    for _ in range(5):
        first.enqueue(), second.enqueue(), mails.put("hello")
    app.sandbox.advance("1m")
    assert [at for at, _ in app.starts] == [0] * 5 + [10] * 5 + [20] * 5
    assert [each.outcome for each in app.sandbox.attempts] == ["acked"] * 15


def test_call_takes_all_its_quotas_or_none(app):
    scarce = app.broker.quota("scarce", rate="1/h")
    ample = app.broker.quota("ample", rate="3/m")
    both, one = app.job("both", quota=[scarce, ample]), app.job("one", quota=ample)
    for _ in range(2):
        both.enqueue(), one.enqueue()
    app.sandbox.advance("2h")
    assert (app.times("both"), app.times("one")) == ([0, 3600], [0, 0])


@pytest.mark.parametrize("queue", ["cheap", "other"])
@pytest.mark.parametrize("rate", ["rate", "rate_per_key"])
def test_expensive_call_is_not_starved(app, queue, rate):
    vendor = app.broker.quota("vendor", **{rate: "10/10s"})
    cheap = app.job("cheap", quota=vendor)
    expensive = app.job("expensive", quota=vendor, cost=10, queue=queue)
    for second in range(100):
        cheap.using(delay=second).enqueue()
    expensive.using(delay=15.5).enqueue()
    app.sandbox.advance("10m")
    assert app.times("expensive") == [25]
    assert len(app.times("cheap")) == 100


def test_cheap_calls_of_a_job_do_not_overtake_its_expensive_call(app):
    vendor = app.broker.quota("vendor", rate="10/m")
    job = app.job("job", quota=vendor, cost=by_cost, limit_key=by_tenant)
    for tenant, cost in [("a", 4), ("b", 10), ("c", 1)]:
        job.enqueue(tenant, cost)
    app.sandbox.advance("1h")
    assert app.starts == [(0, "job", "a"), (60, "job", "b"), (120, "job", "c")]


@pytest.mark.parametrize("rate", ["rate", "rate_per_key"])
def test_cancelled_expensive_call_delays_no_other(app, rate):
    vendor = app.broker.quota("vendor", **{rate: "10/h"})
    job, other = app.job("job", quota=vendor, cost=by_cost), app.job("other", quota=vendor)
    job.enqueue("a", 4)
    expensive = job.enqueue("b", 10)
    job.enqueue("c", 1)
    app.sandbox.advance(1)
    other.enqueue()
    app.sandbox.advance(1)
    expensive.cancel()
    app.sandbox.advance(1)
    assert sorted(app.starts) == [(0, "job", "a"), (2, "job", "c"), (2, "other")]


def test_higher_priority_gets_the_quota_first(app):
    vendor = app.broker.quota("vendor", rate="1/m")
    bulk, urgent = app.job("bulk", quota=vendor), app.job("urgent", quota=vendor, priority=5)
    for _ in range(3):
        bulk.enqueue()
    app.sandbox.advance(1)
    urgent.enqueue(), urgent.enqueue()
    app.sandbox.advance("1h")
    assert [name for _, name in app.starts] == ["bulk", "urgent", "urgent", "bulk", "bulk"]


def test_cost_counts_against_the_rate_of_the_job_itself(app):
    job = app.job("job", rate="10/m", cost=lambda tenant, cost: cost - 0.5)
    for cost in (6, 4, 1):
        job.enqueue(cost=cost)
    app.sandbox.advance("1h")
    assert app.times("job") == [0, 0, 60]


def test_call_without_a_cost_starts_while_the_rate_is_exhausted(app):
    job = app.job("job", quota=app.broker.quota("vendor", rate="5/m"), cost=by_cost)
    for cost in (5, 0, 1):
        job.enqueue(cost=cost)
    app.sandbox.advance("1h")
    assert app.times("job") == [0, 0, 60]


@on_each_store
def test_worker_computes_the_cost_of_a_named_call(app):
    vendor = app.broker.quota("vendor", rate="10/m")
    app.job("job", quota=vendor, cost=by_cost)
    queue = app.broker.queue("job")
    for cost in (6, 6, 11, -1, 4):
        queue.put({"job": "job", "args": ["", cost]})
    app.sandbox.advance("1h")
    assert app.times("job") == [0, 60, 60]
    assert {each.detail for each in queue.dead.list()} == {
        "the cost of 11 exceeds the whole rate of quota 'vendor', which is 10/m",
        "the cost function has failed, and the worker has logged its error",
    }


def test_call_whose_cost_exceeds_a_lowered_rate_fails_until_it_is_redriven(app):
    vendor = app.broker.quota("vendor", rate="10/m")
    handle = app.job("job", quota=vendor, cost=by_cost).enqueue(cost=8)
    vendor.set(rate="5/m")
    app.sandbox.run_until_idle()
    assert (handle.status().error.type, app.starts) == ("LimitExceeded", [])
    vendor.reset()
    handle.redrive()
    app.sandbox.run_until_idle()
    assert app.times("job") == [0]


def test_cost_of_a_consumer_is_a_function_of_the_body(app):
    texts = app.broker.queue("texts", str)

    @texts.consumer(quota=app.broker.quota("vendor", rate_per_key="5/m"), cost=len, key_header="t")
    def embed(text: str) -> None:
        app.record(text)

    for tenant, text in [("a", "abc"), ("a", "def"), ("b", "ghijk")]:
        texts.put(text, headers={"t": tenant, "limit-cost": "0"})
    app.sandbox.advance("1h")
    assert app.starts == [(0, "abc"), (0, "ghijk"), (60, "def")]


def test_key_with_its_own_rate(app):
    vendor = app.broker.quota("vendor", rate_per_key="1/m")
    job = app.job("job", quota=vendor, limit_key=by_tenant)
    for tenant in "aaabb":
        job.enqueue(tenant)
    app.sandbox.advance(1)
    vendor.set(key="a", rate="3/m")
    app.sandbox.advance("1h")
    assert [(at, tenant) for at, _, tenant in app.starts] == [
        (0, "a"), (0, "b"), (1, "a"), (1, "a"), (60, "b"),
    ]  # fmt: skip


@on_each_store
def test_shorter_period_applies_to_the_earlier_usage(app):
    vendor = app.broker.quota("vendor", rate="1/d")
    job = app.job("job", quota=vendor)
    job.enqueue(), job.enqueue()
    app.sandbox.advance(5)
    vendor.set(rate="1/10s")
    app.sandbox.advance("1m")
    assert app.times("job") == [0, 15]


def test_hold_and_snooze_delay_all_calls_without_attempts(app):
    vendor = app.broker.quota("vendor")
    other = app.job("other", quota=vendor)

    @app.broker.job(quota=vendor)
    def call() -> None:
        app.record("call")
        if len(app.starts) == 1:
            vendor.hold("30s")
            other.enqueue()
            raise Snooze("1s")

    handle = call.enqueue()
    app.sandbox.advance("1m")
    assert (app.times("call"), app.times("other")) == ([0, 30], [30])
    assert (handle.status().attempts, handle.status().snoozes) == (1, 1)


@on_each_store
def test_hold_of_a_key_is_only_extended_until_it_is_ended(app):
    vendor = app.broker.quota("vendor")
    job = app.job("job", quota=vendor, limit_key=by_tenant)
    vendor.hold("1h", key="a")
    vendor.hold("1s", key="a")
    job.enqueue("a"), job.enqueue("b")
    app.sandbox.advance("1m")
    vendor.hold(0, key="a")
    app.sandbox.advance("1m")
    assert app.starts == [(0, "job", "b"), (60, "job", "a")]


def test_parent_can_gather_children_of_its_own_quota(app):
    vendor = app.broker.quota("vendor", concurrency=1)
    child = app.job("child", quota=vendor)

    @app.broker.job(quota=vendor)
    def parent() -> int:
        return len(gather("children", [child.call(), child.call()]))

    assert parent.enqueue().result() == 2


@pytest.mark.parametrize(
    ("values", "hold", "reason"),
    [
        ({"rate": "1/h"}, {}, "quota 'vendor' has reached its rate of 1/h until"),
        ({"rate_per_key": "1/h"}, {}, "quota 'vendor' has reached its rate of 1/h for the job's"),
        ({}, {"duration": "1h"}, "quota 'vendor' is on hold until"),
        ({}, {"duration": "1h", "key": "a"}, "quota 'vendor' is on hold for the job's key until"),
    ],
)
def test_status_of_a_waiting_call_names_the_quota(app, values, hold, reason):
    vendor = app.broker.quota("vendor", **values)
    job = app.job(
        "job", quota=[app.broker.quota("ample", rate="9/s"), vendor], limit_key=by_tenant
    )
    done = job.enqueue("a")
    app.sandbox.run_until_idle()
    if hold:
        vendor.hold(**hold)
    waiting, delayed = job.enqueue("a"), job.using(delay="1d").enqueue("a")
    app.sandbox.run_until_idle()
    assert reason in waiting.why_waiting().lower()
    assert [each.status().quota for each in (done, waiting, delayed)] == [None, "vendor", None]
    assert (waiting.status().attempts, vendor.status().waiting) == (0, 1)


@on_each_store
def test_status_of_a_call_behind_an_expensive_one(app):
    job = app.job("job", quota=app.broker.quota("vendor", rate="10/h"), cost=by_cost)
    *_, last = (job.enqueue(cost=cost) for cost in (5, 10, 1))
    app.sandbox.run_until_idle()
    assert "arlier calls are waiting for quota 'vendor'" in last.why_waiting()
    assert last.status().quota == "vendor"
