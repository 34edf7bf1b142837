"""A call of a method runs on its own object, whatever the order of the declarations."""

import itertools
from dataclasses import dataclass
from functools import wraps

import pytest

from embedq import Broker, RetryPolicy

SERIALS = itertools.count()


@dataclass(slots=True)
class Settings:
    tenant: str


class Account:
    def __init__(self, tenant):
        self.settings, self.serial = Settings(tenant), next(SERIALS)

    def charge(self) -> str:
        return self.settings.tenant


def charge(tenant: str = "") -> str:
    return tenant


def wrapper_for(tenant):
    return wraps(charge)(lambda: charge(tenant))


def outcomes(path, declare, produced, consumed):
    """Enqueue one call for each tenant, and return their results in another deployment."""
    options = {"name": "charge", "retry": RetryPolicy(max_attempts=1)}
    producer, worker = Broker(path), Broker(path)
    jobs = [producer.job(declare(each), **options) for each in produced]
    ids = [job.enqueue().id for job in jobs]
    producer.stop()
    for tenant in consumed:
        worker.job(declare(tenant), **options)
    with worker:
        worker.join(timeout=60)
        return [worker.get_job(each).status().result for each in ids]


@pytest.mark.parametrize("declare", [lambda tenant: Account(tenant).charge, wrapper_for])
@pytest.mark.parametrize("consumed", [*map("".join, itertools.permutations("abc"))])
def test_order_of_the_declarations_does_not_matter(path, declare, consumed):
    assert outcomes(path, declare, "abc", consumed) == [*"abc"]


@pytest.mark.parametrize(
    ("produced", "consumed", "expected"),
    [
        ("b", "ab", ["b"]),
        ("abc", "ca", ["a", None, "c"]),
        ("ab", "a", ["a", None]),
        ("aa", "a", ["a", "a"]),
        ("a", "z", ["z"]),  # the only object has changed in a deployment
    ],
)
def test_call_whose_object_is_missing_is_not_run(path, produced, consumed, expected):
    assert outcomes(path, wrapper_for, produced, consumed) == expected
