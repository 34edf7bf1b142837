"""A call of a method runs on its own object, whatever the order of the declarations."""

import itertools
from dataclasses import dataclass
from functools import wraps

import pytest

from embedq import Broker, InvalidOption, RetryPolicy
from embedq.testing import Sandbox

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
        ([(), "b"], ["b", ()], [[], "b"]),  # one object has no trait of its own
        ("a", "z", ["z"]),  # the only object has changed in a deployment
    ],
)
def test_call_whose_object_is_missing_is_not_run(path, produced, consumed, expected):
    assert outcomes(path, wrapper_for, produced, consumed) == expected


class Tenant:
    def __init__(self, description):
        self.name, self.plan, self.quota = description.split()
        self.region = "eu"

    def charge(self) -> str:
        return self.name


@pytest.mark.parametrize(
    ("produced", "consumed", "expected"),
    [
        (["a free 1", "b free 1"], ["a pro 9", "b free 1"], ["a", "b"]),
        (["a free 1", "b pro 9"], ["b pro 9", "a pro 9"], ["a", "b"]),
        (["a free 1", "b free 1"], ["b free 1"], [None, "b"]),
        (["a free 1", "b free 1", "c free 1"], ["b free 1", "c free 1"], [None, "b", "c"]),
        (["a free 1", "b pro 9"], ["b free 1", "a pro 9"], [None, None]),
        (["x1 free 1", "x2 free 1"], ["x3 free 1", "x4 free 1"], ["x3", "x4"]),  # random names
    ],
)
def test_changed_settings_never_select_another_tenant(path, produced, consumed, expected):
    assert outcomes(path, lambda each: Tenant(each).charge, produced, consumed) == expected


def test_call_has_no_checksum_of_a_password(path):
    def body(password):
        tenant = Tenant("a free 1")
        tenant.password = password
        return Broker(path).job(tenant.charge, name="charge").call().body

    assert body("one") == body("other")


@pytest.mark.parametrize("declare", [lambda tenant: Account(tenant).charge, wrapper_for])
@pytest.mark.parametrize(
    "options",
    [{"at_most_once": True}, {"timeout": 5}, {"retry": RetryPolicy(2)}, {"rate": "1/s"}],
)
def test_objects_with_different_options_are_refused(path, declare, options):
    broker = Broker(path)
    first = broker.job(declare("a"), **options)
    with pytest.raises(InvalidOption, match=r"(?s)another object.*name="):
        broker.job(declare("b"))
    assert broker.jobs.declared(first.name) is first
    assert len(first.instances) == 1
    broker.job(declare("b"), **options)


def test_options_that_each_object_keeps_can_differ(path):
    broker = Broker(path)
    for number, tenant in enumerate("ab", 1):
        options = {"priority": number, "rate": f"{number}/s", "limit_key": lambda: "key"}
        broker.job(Account(tenant).charge, queue=tenant, **options)


class FailingShop:
    def __init__(self, name, calls):
        self.name, self.calls = name, calls

    def run(self):
        self.calls.append(self.name)
        raise OSError


@pytest.mark.parametrize("attempts", [{"a": 1, "b": 3}, {"a": 3, "b": 1}])
def test_objects_in_different_queues_keep_their_retry_policies(path, attempts):
    broker, calls = Broker(path), []

    jobs = [
        broker.job(FailingShop(name, calls).run, queue=name, retry=RetryPolicy(count))
        for name, count in attempts.items()
    ]
    with Sandbox() as sandbox:
        for job in jobs:
            job.enqueue()
        sandbox.advance("1h")
    assert {name: calls.count(name) for name in attempts} == attempts


def test_equal_object_can_change_the_options(path):
    broker = Broker(path)
    broker.job(Tenant("a free 1").charge, timeout=5)
    job = broker.job(Tenant("a free 1").charge, timeout=9)  # as in a notebook cell that runs again
    assert broker.jobs.declared(job.name).options.timeout == 9
