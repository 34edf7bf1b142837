"""The Prometheus metrics of quotas."""

from embedq import Broker
from embedq.metrics import Collector
from tests.metered import busy_quota


def scrape(broker):
    samples = [
        sample
        for family in Collector(broker).collect()
        for sample in family.samples
        if sample.name.startswith("embedq_quota_")
    ]
    assert all(sample.labels == {"quota": "vendor"} for sample in samples)
    return {sample.name.removeprefix("embedq_quota_"): sample.value for sample in samples}


def test_each_quota_has_one_series_per_metric(broker):
    assert scrape(broker) == {}
    with busy_quota(broker) as vendor:
        vendor.hold("1h", key="other")
        assert scrape(broker) == {
            "used": 30,
            "rate_limit": 1000,
            "rate_period_seconds": 3600,
            "running_calls": 1,
            "concurrency_limit": 8,
            "waiting_calls": 2,
            "held": 0,
        }
        vendor.set(rate=None, concurrency=None)
        assert scrape(broker).keys() == {"running_calls", "waiting_calls", "held"}


def test_stored_values_are_reported_without_a_host(path):
    with Broker(path) as broker, busy_quota(broker) as vendor:
        vendor.set(rate="500/h")
        vendor.hold("1h")
    values = scrape(Broker(path))
    assert [values[name] for name in ("used", "rate_limit", "held")] == [30, 500, 1]
