"""No window or concurrency exceeds a quota, and no call waits needlessly. See `model`."""

from contextlib import closing

import pytest

from embedq.broker.limits import limiter, meter
from tests.quotas.model import Model

STEPS = 150


def run_model(location, seed):
    with closing(Model(location, seed)) as model:
        model.run(STEPS)
    return model.counts["starts"]


@pytest.mark.parametrize("seed", range(10))
def test_random_operations_follow_the_rules(path, seed):
    assert run_model(path, seed) > STEPS // 20


@pytest.mark.slow
def test_further_seeds_on_each_store(storage):
    for seed in range(10, 11 if storage.is_postgres else 25):
        with storage.database() as location:
            run_model(location, seed)


def _ignore(*_):
    return None


def _add_one(self, expires, key, cost, original=meter.Window.add):
    original(self, expires, key, min(cost, 1))


def _admits_any_cost(self, key, request, now, original=meter.Meter.admits):
    return original(self, key, meter.Request(request.member, request.order, 1), now)


#: A replaced attribute, and the failure that it must cause.
FAULTS = {
    "each cost is 1": (meter.Window, "add", _add_one, "exceeds the rate|status"),
    "usage is not loaded": (meter.Meter, "load", _ignore, "exceeds the rate|status"),
    "holds are ignored": (meter.Meter, "hold", _ignore, "exceeds the hold"),
    "leases are not counted": (meter.Meter, "count_running", _ignore, "concurrency|status"),
    "rates are not enforced": (meter.Meter, "admits", _admits_any_cost, "exceeds the rate"),
    "other groups are not woken": (limiter.Limiter, "wake_peers", _ignore, "idle|woken"),
    "refunds are lost": (meter.Meter, "refund", _ignore, "idle|status"),
    "a failed commit is counted": (limiter.Limiter, "undo", _ignore, "idle|status"),
    "stopped workers reserve": (limiter.Limiter, "demand", lambda _: meter.Demand.IDLE, "idle"),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_model_detects_a_planted_fault(tmp_path, monkeypatch, fault):
    *replacement, failure = FAULTS[fault]
    monkeypatch.setattr(*replacement)

    def run_all():
        for seed in range(40):
            run_model(tmp_path / f"{seed}.db", seed)

    with pytest.raises(AssertionError, match=failure):
        run_all()
