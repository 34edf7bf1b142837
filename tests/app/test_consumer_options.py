"""Invalid consumer options, retry policies and handlers are refused at registration."""

from datetime import timedelta
from typing import Any

import pytest

from embedq import Broker, InvalidOption, RetryPolicy
from embedq.errors import UsageError


def ship(order: int) -> None: ...


def load(orders: list[int]) -> None: ...


@pytest.mark.parametrize(
    "options",
    [
        {"concurency": 2},
        {"queue": "x"},
        {"concurrency": 2.0},
        {"concurrency": None},
        {"timeout": timedelta(0)},
        {"linger": "1s"},
        {"batch": 5, "linger": "2h"},
        {"retry": RetryPolicy},
    ],
    ids=str,
)
def test_invalid_consumer_option_is_named_and_registers_nothing(options):
    broker = Broker("never-opened.db")
    with pytest.raises(InvalidOption, match=list(options)[-1]):
        broker.queue("orders").consumer(**options)(load if "batch" in options else ship)
    assert not list(broker.consumers)


@pytest.mark.parametrize(
    "options",
    [
        {"max_attempts": "3"},
        {"max_attempts": 0},
        {"base": "fast"},
        {"base": "20m", "cap": "10m"},
        {"cap": None},
        {"factor": "2"},
        {"factor": 0.5},
        {"jitter": True},
        {"max_age": "old"},
        {"retry_on": ValueError()},
        {"give_up_on": "ValueError"},
        {"retry_on": KeyError, "give_up_on": LookupError},
    ],
    ids=str,
)
def test_invalid_retry_option_is_named(options):
    with pytest.raises(InvalidOption, match=list(options)[-1]):
        RetryPolicy(**options)


def test_unknown_retry_option_is_named() -> None:
    with pytest.raises(TypeError, match="'attempts'"):
        RetryPolicy(attempts=3)


class Mailer:
    def send(self, order: int) -> None: ...


def generator(order: int) -> Any:
    yield order


def two(order: int, customer: str) -> None: ...


@pytest.mark.parametrize(
    ("handler", "expected"),
    [
        ("audit", "group="),
        (3, "int"),
        (Mailer, "class"),
        (Mailer.send, "Mailer().send"),
        (generator, "yield"),
        (two, "'customer'"),
    ],
)
def test_invalid_handler_is_refused_with_a_hint(handler, expected):
    with pytest.raises(UsageError) as caught:
        Broker("never-opened.db").queue("orders").consumer(handler)
    assert expected in str(caught.value)
    assert caught.value.hint
