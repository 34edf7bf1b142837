"""Numeric options refuse extreme values with InvalidOption."""

import math
import sys

import pytest

from embedq import Broker, InvalidOption

EXTREME = [sys.float_info.max, -sys.float_info.max, 10**400, math.nan, math.inf, -1]
PUT = ["delay", "ttl", "priority", "max_attempts"]
QUEUE = ["lease", "retain", "dedup_window", "max_length", "max_attempts", "max_crashes"]


@pytest.fixture
def broker():
    with Broker(":memory:") as broker:
        yield broker


@pytest.mark.parametrize("value", EXTREME, ids=lambda value: str(value)[:8])
def test_extreme_value_is_refused(broker, value):
    job = broker.job(name="job")(lambda: None)
    for name in PUT:
        with pytest.raises(InvalidOption, match=name):
            broker.queue("orders").put(1, **{name: value})
    for name in QUEUE:
        with pytest.raises(InvalidOption, match=name):
            broker.queue("other", **{name: value})
    with pytest.raises(InvalidOption):
        job.using(unique_key="k", debounce=value).enqueue()


@pytest.mark.parametrize("at", [-1, -sys.float_info.max, -(10**400)], ids=["-1", "float", "int"])
def test_any_time_in_the_past_is_due_at_once(broker, at):
    queue = broker.queue("orders")
    queue.put("due", at=at)
    assert queue.get(timeout=0).body == "due"
