"""Arguments and results keep their values, or are refused, whatever their annotations are."""

from __future__ import annotations

import collections
import decimal
import enum
import numbers
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import pytest

from embedq import InvalidPayload, JobFailed, RetryPolicy, current_job, step
from tests.processes import TIMEOUT_S

if TYPE_CHECKING:
    import datetime as dt
    from decimal import Decimal

    from not_installed import Money

PRICE = decimal.Decimal(12)


def test_imports_for_type_checking_are_resolved(broker):
    def unit_price() -> Decimal:
        return PRICE

    @broker.job(retry=RetryPolicy(2, base=0.001))
    def total(discount: Decimal | None, days: list[dt.date]) -> tuple[Decimal, int]:
        price = step("price", unit_price)
        assert current_job().attempt == 2
        return price * 3 - discount, days[0].year

    result = total.enqueue(decimal.Decimal(1), ["2026-01-02"]).result(TIMEOUT_S)
    assert result == (decimal.Decimal(35), 2026)


def test_json_value_need_not_match_an_import_for_type_checking(broker):
    @broker.job
    def echo(value: Decimal) -> dt.date:
        return value

    assert echo.enqueue({"a": 1}).result(TIMEOUT_S) == {"a": 1}


def test_local_class_that_the_function_uses_is_resolved():
    @dataclass
    class Point:
        x: int

    def origin() -> Point:
        return Point(0)

    assert step("origin", origin) == Point(0)


def unresolvable(value: Money) -> Money:
    return value


def undecodable(value: numbers.Number) -> numbers.Number:
    return value


@pytest.mark.parametrize(("function", "name"), [(unresolvable, "Money"), (undecodable, "Number")])
class TestUnusableAnnotation:
    @pytest.mark.parametrize("value", [PRICE, [PRICE], {"a": (b"x",)}, {PRICE}])
    def test_step_result_does_not_turn_into_a_string(self, broker, function, name, value):
        handle = broker.job(lambda: step("price", function, value), name="total").enqueue()
        with pytest.raises(JobFailed, match=name):
            handle.result(TIMEOUT_S)

    def test_argument_that_would_change_is_refused(self, idle, function, name):
        with pytest.raises(InvalidPayload, match=name):
            idle.job(function).enqueue(PRICE)

    def test_json_values_are_accepted(self, broker, function, name):
        assert step(name, function, (1, "a")) == [1, "a"]
        assert broker.job(function).enqueue({"a": ["b"]}).result(TIMEOUT_S) == {"a": ["b"]}


def test_job_succeeds_but_its_changed_result_is_not_returned(broker, caplog):
    @broker.job
    def price() -> numbers.Number:
        return PRICE

    handle = price.enqueue()
    with pytest.raises(InvalidPayload, match="Number"):
        handle.result(TIMEOUT_S)
    assert (handle.status().state, handle.status().result) == ("succeeded", "12")
    assert "Decimal is stored as a string" in caplog.text


class Text(str):
    __slots__ = ()


class Items(list):
    pass


class Level(enum.IntEnum):
    HIGH = 3


Pair = collections.namedtuple("Pair", "a b")  # noqa: PYI024


@pytest.mark.parametrize("annotated", ["json type", "own type", "no"])
@pytest.mark.parametrize(
    ("value", "json_type"),
    [
        (np.float64(1.5), float),
        (np.float32(1.5), float),
        (np.int64(3), int),
        (np.True_, bool),
        (np.str_("a"), str),
        (Text("a"), str),
        (Level.HIGH, int),
        (Items([np.float64(1.5), None]), list[float | None]),
        ({Text("a"): np.int64(1)}, dict[str, int]),
        (collections.Counter("aab"), dict[str, int]),
        (collections.OrderedDict(a=1), dict),
        (collections.defaultdict(list, a=[1]), dict[str, list[int]]),
    ],
    ids=repr,
)
def test_subclasses_of_json_types(embedq_sandbox, idle, value, json_type, annotated):
    def echo(argument):
        assert argument == value
        return value

    if annotated != "no":
        annotation = json_type if annotated == "json type" else type(value)
        echo.__annotations__ = {"argument": annotation, "return": annotation}
    assert step("echo", echo, value) == value
    assert idle.job(echo).enqueue(value).result() == value


def test_named_tuple_for_a_tuple():
    def pair() -> tuple[int, int]:
        return Pair(1, 2)

    assert step("pair", pair) == (1, 2)


def test_invalid_string_is_reported_after_valid_ones(idle):
    job = idle.job(lambda text: text, name="echo")
    assert job.call("a").body == job.call("a").body == b'{"job":"echo","args":["a"]}'
    with pytest.raises(InvalidPayload, match="'text'"):
        job.call("\ud800")
