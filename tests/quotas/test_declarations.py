"""The stored values of quotas, across restarts and changed declarations."""

from contextlib import contextmanager

import pytest

from embedq import Broker
from tests.polling import wait_until


@pytest.fixture
def worker(storage):
    with storage.database() as path:

        @contextmanager
        def run(**values):
            broker = Broker(path)
            vendor = broker.quota("vendor", **values)
            job = broker.job(lambda: None, name="job", quota=vendor)
            with broker:
                yield vendor, job

        run.path = path
        yield run


def values_of(quota):
    status = quota.status()
    return status.rate, status.concurrency, status.overridden


def test_set_values_survive_a_restart_until_they_are_reset(worker):
    with worker(rate="5/s", concurrency_per_key=2) as (vendor, _):
        vendor.set(rate=None, concurrency=3)
        vendor.set(key=7, concurrency=10)
    with worker(rate="5/1s", concurrency_per_key=2) as (vendor, _):
        assert values_of(vendor) == (None, 3, ["concurrency", "rate"])
        assert vendor.status(key="7").keys[0].concurrency == 10
        vendor.reset("rate")
        assert values_of(vendor) == ("5/1s", 3, ["concurrency"])
        vendor.reset(), vendor.reset(key=7)
    with worker() as (vendor, _):
        assert values_of(vendor) == ("5/1s", None, [])
        assert vendor.status(key=7).keys[0].concurrency == 2


def test_changed_declaration_resets_only_that_value(worker):
    with worker(rate="5/s", concurrency=1) as (vendor, _):
        vendor.set(rate="9/s", concurrency=3)
        vendor.set(key="acme", rate="1/s")
    with worker(rate="6/s", concurrency=1) as (vendor, _):
        assert values_of(vendor) == ("6/s", 3, ["concurrency"])
        assert [(each.key, each.rate) for each in vendor.status().keys] == [("acme", "1/s")]


def test_process_without_workers_does_not_replace_the_declaration(worker):
    with worker(rate="6/s") as (vendor, _):
        vendor.set(rate="9/s")
        outdated = Broker(worker.path)
        outdated.quota("vendor", rate="5/s").hold("1ms")
        outdated.stop()
        assert values_of(vendor) == ("9/s", None, ["rate"])


def test_value_that_is_set_before_the_first_worker_starts_is_kept(worker):
    broker = Broker(worker.path)
    broker.quota("vendor").set(rate="9/s")
    broker.stop()
    with worker(rate="5/s") as (vendor, _):
        assert values_of(vendor) == ("9/s", None, ["rate"])


def test_usage_and_holds_survive_a_restart(worker):
    with worker(rate="2/h") as (vendor, job):
        job.enqueue().result(30)
        vendor.hold("1h", key="acme")
    assert vendor.status().used == 1  # without a host
    with worker(rate="2/h") as (vendor, job):
        job.enqueue().result(30)
        third = job.enqueue()
        wait_until(lambda: vendor.status().waiting)
        assert (third.status().state, vendor.status().used) == ("queued", 2)
        assert vendor.status(key="acme").keys[0].held_until is not None
