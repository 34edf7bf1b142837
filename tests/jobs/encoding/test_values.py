"""Arguments and results keep their values, or are refused, whatever their annotations are."""

from __future__ import annotations

import collections
import decimal
import enum
import numbers
import subprocess
import sys
from dataclasses import dataclass
from datetime import date
from typing import TYPE_CHECKING

import numpy as np
import pytest

from embedq import InvalidPayload, RetryPolicy, current_job, gather, step
from embedq.jobs.encoding.codec import parse_call
from tests.cli.conftest import Command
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

    result = total.enqueue(decimal.Decimal(1), [date(2026, 1, 2)]).result(TIMEOUT_S)
    assert result == (decimal.Decimal(35), 2026)


def test_command_line_arguments_are_decoded_by_an_import_for_type_checking(idle, path):
    @idle.job(name="triple")
    def triple(price: Decimal) -> str:
        return str(price * 3)

    idle.start()
    idle.wait_until_served()
    job_id = Command(path).ok("jobs", "enqueue", "triple", '"12"').strip()
    assert idle.get_job(job_id).result(TIMEOUT_S) == "36"


def test_json_value_need_not_match_an_import_for_type_checking(broker):
    @broker.job
    def echo(value: Decimal) -> dt.date:
        return value

    assert echo.enqueue({"a": 1}).result(TIMEOUT_S) == {"a": 1}


@pytest.mark.slow
def test_type_of_the_running_script_is_not_imported_again(tmp_path):
    (tmp_path / "helper.py").write_text(
        "from __future__ import annotations\n"
        "from typing import TYPE_CHECKING\n"
        "if TYPE_CHECKING:\n    from script import Point\n"
        "def same(point) -> Point:\n    return point\n"
    )
    (tmp_path / "script.py").write_text(
        "import dataclasses, embedq, helper\n"
        "@dataclasses.dataclass\nclass Point:\n    x: int\n"
        "print(embedq.step('same', helper.same, Point(1)) == Point(1))\n"
    )
    command = [sys.executable, "script.py"]
    assert subprocess.check_output(command, cwd=tmp_path, timeout=TIMEOUT_S).split() == [b"True"]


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
    @pytest.mark.parametrize("text", ["12", "-1.50", "0.00", "1E+30", "0.1234567890123456789012"])
    def test_decimal_result_of_a_step_keeps_its_type(self, broker, function, name, text):
        value = decimal.Decimal(text)

        @broker.job(retry=RetryPolicy(2, base=0.001))
        def total():
            found = [step(name, function, value), step("nested", function, {"a": (value, 1e30)})]
            assert current_job().attempt == 2
            return repr(found)

        assert total.enqueue().result(TIMEOUT_S) == repr([value, {"a": (value, 1e30)}])

    def test_float_of_another_producer_is_a_float(self, broker, function, name):
        def describe(value):
            return repr(value)

        describe.__annotations__ = {"value": function.__annotations__["value"]}
        job = broker.job(describe, name=name)
        body = b'{"job":"%b","args":[[1.0E-4,{"a":2E3}]],"typed":true}' % name.encode()
        handle = broker.get_job(broker.queue(job.queue).put(body).id)
        assert handle.result(TIMEOUT_S) == "[0.0001, {'a': 2000.0}]"

    def test_argument_that_would_change_is_refused(self, idle, function, name):
        with pytest.raises(InvalidPayload, match=name):
            idle.job(function).enqueue(PRICE)

    def test_json_values_are_accepted(self, broker, function, name):
        assert step(name, function, [1, "a"]) == [1, "a"]
        assert broker.job(function).enqueue({"a": ["b"]}).result(TIMEOUT_S) == {"a": ["b"]}


def test_result_of_a_job_is_a_decimal_if_the_annotation_allows_no_string(broker):
    @broker.job
    def price() -> numbers.Number:
        return PRICE

    handle = price.enqueue()
    assert handle.result(TIMEOUT_S) * 3 == 36
    assert handle.status().result == "12"


@pytest.mark.parametrize("value", [b"id,total", b"", "aWQsdG90YWw="])
def test_union_of_bytes_and_text_as_a_result_and_a_child_result(broker, value):
    @broker.job
    def export() -> bytes | str:
        return value

    @broker.job
    def collect():
        return repr([step("export", export), *gather("all", [export.call()])])

    assert export.enqueue().result(TIMEOUT_S) == value
    assert collect.enqueue().result(TIMEOUT_S) == repr([value, value])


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


def test_plain_arguments_keep_their_positions_and_keywords(broker):
    @broker.job(name="mixed")
    def mixed(a: int, b: float, *rest: str, c: bool, d=None, **more: int) -> str:
        return repr((a, b, rest, c, d, more))

    handle = mixed.enqueue(1, 2.0, "x", "y", z=3, d=[4], c=True)
    assert handle.result(TIMEOUT_S) == repr((1, 2.0, ("x", "y"), True, [4], {"z": 3}))
    for call, name in [(b'[1,"2"],"kwargs":{"c":true}', "b"), (b'[1,2],"kwargs":{"c":3}', "c")]:
        with pytest.raises(InvalidPayload, match=f"argument '{name}' of job 'mixed'"):
            mixed.codec.decode(parse_call(b'{"job":"mixed","args":%b}' % call))


@pytest.mark.parametrize("value", [{7: "blue"}, {"a": [{date(2020, 1, 2): 1}]}, {1.5: 1}])
@pytest.mark.parametrize("annotation", [dict, object])
def test_hint_for_a_key_that_is_not_a_string(idle, annotation, value):
    def update(values): ...

    update.__annotations__["values"] = annotation
    with pytest.raises(InvalidPayload, match=r"as a string.*dict\[int, str\]") as caught:
        idle.job(update).enqueue(value)
    assert "annotate" in caught.value.hint
    assert "field" not in caught.value.hint
