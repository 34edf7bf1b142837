"""The analysis of an annotation is shared by all of its values."""

from decimal import Decimal
from typing import Annotated, TypedDict

from embedq.jobs.encoding import restoring
from embedq.jobs.encoding.type_tree import TypeTree


class Total(TypedDict):
    amount: Decimal


def restore(json_form, expected, annotation):
    restored = restoring.restore(json_form, TypeTree(expected).root, annotation, has_zones=False)
    assert repr(restored) == repr(expected)


def test_annotation_is_not_analyzed_for_each_value(monkeypatch):
    annotation = dict[str, tuple[str, Decimal]]
    restore({"a": ("b", "1.5")}, {"a": ("b", Decimal("1.5"))}, annotation)
    monkeypatch.setattr(restoring, "plain_members", None)
    restore({"c": ("d", "2")}, {"c": ("d", Decimal(2))}, annotation)


def test_annotation_need_not_be_hashable():
    restore(["1.5"], [Decimal("1.5")], Annotated[list[Decimal], {"unit": "EUR"}])


def test_keys_of_earlier_values_do_not_accumulate():
    annotation = Total | dict[str, Decimal]
    for number in range(1000):
        restore({f"key {number}": "1"}, {f"key {number}": Decimal(1)}, annotation)
    assert len(restoring.position_of(annotation, has_zones=False)._inner) < 300
