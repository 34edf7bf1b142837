"""`JobCall` is not a JSON type, so an annotation that contains it does not convert values."""

import functools
from dataclasses import dataclass

import pytest

from embedq import Broker, JobCall


@dataclass
class Order:
    number: int
    then: JobCall | None = None


@pytest.fixture
def broker(tmp_path):
    broker = Broker(tmp_path / "app.db")
    yield broker
    broker.stop()


def test_decorator_can_supply_a_call(broker):
    @broker.job(name="notify")
    def notify() -> None: ...

    def with_notification(function):
        @functools.wraps(function)
        def wrapper(*args, **kwargs):
            return functools.partial(function, notify.call())(*args, **kwargs)

        return wrapper

    @broker.job
    @with_notification
    def ship(then: JobCall, number: int = 0) -> str:
        return f"{then.job.name} {number}"

    with broker:
        assert ship.enqueue(5).result(timeout=60) == "notify 5"


def test_argument_and_result_are_plain_json(broker):
    @broker.job
    def order(then: JobCall | None) -> Order:
        return Order(then["number"])

    with broker:
        assert order.enqueue({"number": 5}).result(timeout=60) == {"number": 5, "then": None}
