"""Tuples and Django's lazy strings in the arguments of a job."""

import sqlite3
from contextlib import closing
from dataclasses import dataclass
from datetime import date
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import pydantic
import pytest
from django.utils.functional import lazy, lazystr

from embedq import Broker, InvalidPayload, gather
from embedq.jobs.encoding.codec import CallCodec, parse_call
from embedq.testing import Sandbox
from tests.processes import TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Mapping  # noqa: F401


class Pair(NamedTuple):
    left: Any
    right: Any


@dataclass(frozen=True, slots=True)
class Record:
    size: tuple[int, int]
    extra: Any


class Struct(msgspec.Struct, frozen=True):
    size: tuple[int, int]
    extra: Any


class Model(pydantic.BaseModel):
    size: tuple[int, int]
    extra: Any


def received(annotation, value):
    def function(first, second, rows): ...

    function.__annotations__ = {"first": annotation, "second": annotation}
    codec = CallCodec("job", function, None)
    args, kwargs = codec.decode(parse_call(codec.encode([value], {"second": value, "rows": ()})))
    assert kwargs == {"second": args[0], "rows": ()}
    return args[0]


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (Any, {"files": [("a", (1, None, lazystr("b")))]}, {"files": [("a", (1, None, "b"))]}),
        (Any, {lazystr("key"): ()}, {"key": ()}),
        (str, lazystr("text"), "text"),
        (dict | None, {"a": (1,)}, {"a": (1,)}),
        (dict[int, Any], {1: (2,)}, {1: (2,)}),
        ("Mapping[int, Any]", {1: (2,)}, {1: (2,)}),
        (list[tuple], [(1, (2,))], [(1, (2,))]),
        (tuple[set[int], Any], ({1}, (2,)), ({1}, (2,))),
        (tuple[Pair, Any], ((1, 2), ()), (Pair(1, 2), ())),
        (Any, [(1,), [2], 3, {"0": (), "a": []}], [(1,), [2], 3, {"0": (), "a": []}]),
        (list[Any], ((1,), (2,)), [(1,), (2,)]),
        ("Mapping[str, list[Any]]", {"a": ((1,),)}, {"a": [(1,)]}),
        (list[tuple[int, int]] | str, [(1, 2)], [(1, 2)]),
    ],
)
def test_untyped_tuples_are_kept_and_lazy_strings_become_text(annotation, value, expected):
    original = repr(value)
    assert repr(received(annotation, value)) == repr(expected)
    assert repr(value) == original


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Any, ({1},)),
        (Any, (date(2030, 1, 1),)),
        (Any, (object(),)),
        (Any, (float("nan"),)),
        (Any, Pair(1, (2,))),
        (Any, Record((1, 2), ())),
        (Any, {(1, 2): 3}),
        *[(cls, cls(size=(1, 2), extra=(3,))) for cls in (Record, Struct, Model)],
        (Any, lazy(lambda: 1, int)()),
        (int, lazystr("1")),
        (tuple[int, int], {"a": ()}),
    ],
)
def test_other_changes_are_refused(annotation, value):
    with pytest.raises(InvalidPayload):
        received(annotation, value)


def test_call_by_name_keeps_a_tuple_unless_the_parameter_is_a_list(path):
    broker = Broker(path)

    @broker.job(name="show")
    def show(point, numbers: list[int]):
        return repr((point, numbers))

    with Sandbox():
        handle = broker.jobs.named("show", queue=show.queue).enqueue((1, 2), numbers=(3,))
        assert handle.result() == "((1, 2), [3])"


def test_arguments_remain_plain_json_and_can_be_edited():
    codec = CallCodec("job", lambda rows: None, None)
    call = msgspec.json.decode(codec.encode([[(1, 2)] * 1000], {}))
    assert call["args"] == [[[1, 2]] * 1000]
    assert len(msgspec.json.encode(call["tuples"])) < 50
    call["args"] = [[[1], None, {"a": [2]}]]
    assert codec.decode(parse_call(msgspec.json.encode(call)))[0] == [[(1,), None, {"a": [2]}]]


@pytest.mark.parametrize(
    "node", [None, 7, "ab", [], [True], [False, 7], [False, {"0": [1, 2, 3]}]]
)
def test_invalid_positions_of_tuples_are_ignored(node):
    body = msgspec.json.encode({"job": "job", "args": [[[1]]], "tuples": [[0, node]]})
    assert CallCodec("job", lambda rows: None, None).decode(parse_call(body))[0] == [[[1]]]


def test_value_that_contains_itself_is_refused():
    value = []
    value.append((value,))
    with pytest.raises(InvalidPayload):
        received(Any, value)


def test_rows_are_accepted_unless_they_have_field_names():
    with closing(sqlite3.connect(":memory:")) as database:
        assert received(Any, database.execute("SELECT 1, 'a'").fetchall()) == [(1, "a")]
        database.row_factory = sqlite3.Row
        with pytest.raises(InvalidPayload):
            received(Any, database.execute("SELECT 1, 'a'").fetchall())


def test_gather_and_schedule_accept_them(path):
    broker, calls = Broker(path), []
    child = broker.job(lambda value: calls.append(repr(value)), name="child")
    parent = broker.job(lambda: gather("all", [child.call((lazystr("a"),))]), name="parent")
    broker.schedule(every="1h", args=[(lazystr("b"),)])(child)
    with Sandbox() as box:
        parent.enqueue().result()
        box.advance("1h")
        box.run_until_idle()
    assert calls == ["('a',)", "('b',)"]


def test_outbox_accepts_them(path, tmp_path):
    broker = Broker(path, durability="normal")
    broker.outbox(lambda: sqlite3.connect(tmp_path / "shop.db")).create_table()
    job = broker.job(lambda value: f"got {value!r}", name="job")
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database, database:
        database.execute("BEGIN")
        handle = job.using(transaction=database).enqueue((lazystr("a"),))
    with broker:
        assert handle.result(TIMEOUT_S) == "got ('a',)"
