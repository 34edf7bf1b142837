"""The arguments of `Broker.quota`, of its methods, and of the options `quota` and `cost`."""

import asyncio
from decimal import Decimal

import pytest

from embedq import Broker, InvalidName, InvalidOption, LimitExceeded


@pytest.fixture
def broker():
    broker = Broker(":memory:")
    yield broker
    broker.stop()


def declare(broker, **options):
    return broker.job(lambda size=1: None, name="job", **options)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda b, _: b.quota("other", rate=5), "rate must be a positive whole number per period"),
        (lambda b, _: b.quota("other", concurrency=0), "concurrency must be an integer from 1"),
        (lambda b, _: b.quota("vendor", rate="6/s"), "already declared with other values"),
        (lambda b, _: declare(b, quota="vendor"), "quota must be a Quota or a list"),
        (lambda b, _: declare(b, cost=2), "cost has no effect without a rate"),
        (lambda b, _: declare(b, cost=2, rate="1/s"), "the cost of 2 exceeds the whole rate"),
        (lambda b, q: declare(b, cost=-1, quota=q), "cost must be a number .* got -1"),
        (lambda b, q: declare(b, cost=float("nan"), quota=q), "cost must be a number from 0"),
        (lambda b, q: declare(b, cost=str, quota=q).enqueue(), "the cost of a call of job 'job'"),
        (lambda _, q: q.set(key="a"), "needs a value to change"),
        (lambda _, q: q.set(key="a", rate_per_key="1/s"), "one key of a quota has no value"),
        (lambda _, q: q.reset("acme"), "a quota has no value 'acme'"),
        (lambda _, q: q.hold(-1), "duration"),
        (lambda _, q: q.hold("400d"), "from 0 seconds to 366 days"),
    ],
)
def test_invalid_argument_changes_nothing(broker, call, message):
    vendor = broker.quota("vendor", rate="5/s")
    before = vendor.status()
    with pytest.raises(InvalidOption, match=message):
        call(broker, vendor)
    assert vendor.status() == before


def test_invalid_name(broker):
    with pytest.raises(InvalidName, match="quota name"):
        broker.quota("")


def test_name_refers_to_one_quota_whose_values_can_be_declared_later(broker):
    reference = broker.quota("vendor")
    declare(broker, quota=reference)
    assert broker.quota("vendor", rate="5/s") is reference
    broker.start()
    assert (reference.status().rate, reference.status().queues) == ("5/s", ["job"])


@pytest.mark.parametrize("rate", ["rate", "rate_per_key"])
def test_cost_above_the_effective_rate_is_refused(broker, rate):
    vendor = broker.quota("vendor", **{rate: "10/m"})
    job = declare(broker, quota=vendor, cost=lambda size: Decimal(size) / 2)
    job.enqueue(20)
    with pytest.raises(LimitExceeded, match="cost of 11 exceeds the whole rate of quota 'vendor'"):
        job.enqueue(21)
    vendor.set(**{rate: "11/m"})
    job.enqueue(21)
    assert broker.queue("job").stats().length == 2


def test_async_variants(broker):
    async def main():
        vendor = broker.quota("vendor", concurrency=1)
        await vendor.aset(concurrency=2, rate="1/s")
        await vendor.areset("rate")
        await vendor.ahold("1h")
        return await vendor.astatus()

    status = asyncio.run(main())
    assert (status.concurrency, status.rate) == (2, None)
    assert status.to_dict()["held_until"]
