"""Typed access to zbus message headers."""

from __future__ import annotations

import pytest

from embedq_transports.zbus.codec.message import LONG_MAX, BadInteger, Message


@pytest.mark.parametrize(
    ("value", "number"),
    [(None, None), (5, 5), ("05", 5), ("-1", -1), ("+7", 7), (0, 0), ("2147483647", 2147483647)],
)
def test_integer_header_may_be_a_string(value, number):
    assert Message({}, {"window": value}).number("window") == number


@pytest.mark.parametrize(
    "value", ["abc", "", "1.25", 1.5, True, [1], "٣", "2147483649", 2**31, "1" * 9999, "--1"]
)
def test_invalid_integer_uses_the_original_error_text(value):
    with pytest.raises(BadInteger, match="For input string"):
        Message({}, {"window": value}).number("window")


def test_offset_may_exceed_32_bits():
    for value in (2**31, str(2**31), 2**63 - 1):
        assert Message({}, {"offset": value}).number("offset", LONG_MAX) == int(value)
    with pytest.raises(BadInteger):
        Message({}, {"offset": str(2**63)}).number("offset", LONG_MAX)


def test_only_true_in_any_case_is_true():
    values = {"a": True, "b": "TRUE", "c": "false", "d": "1", "e": 1, "f": None}
    found = Message({}, values)
    assert [found.flag(name, default=True) for name in "abcdefg"] == [
        True, True, False, False, False, True, True,
    ]  # fmt: skip
