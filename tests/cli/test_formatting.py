"""Output formatting, and escaping of terminal control characters."""

import unicodedata

import pytest
from hypothesis import given, strategies as st

from embedq.cli.formatting import (
    age,
    body_text,
    fields,
    iso,
    pluralize,
    preview,
    size,
    table,
    timestamp,
    truncate,
    width,
)
from embedq.support.humanize import elapsed
from embedq.support.printable import escape_controls

HARMFUL = {"Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp"}


def is_harmless(text: str) -> bool:
    return not any(unicodedata.category(c) in HARMFUL for c in text)


@given(st.text(st.characters(exclude_categories=())))
def test_no_control_character_passes(text):
    shown = escape_controls(text)
    assert is_harmless(shown)
    assert escape_controls(shown) == shown


@given(st.binary(max_size=300))
def test_a_body_of_any_bytes_is_harmless(body):
    assert is_harmless(body_text(body))
    assert is_harmless(preview(body, 20))
    assert len(preview(body, 20)) <= 20


def test_unescaped_control_sequence_is_detected():
    assert not is_harmless("a\x1b[2Jb")
    assert not is_harmless("\u202egpj.exe")


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("plain text, Grüße, 漢字", "plain text, Grüße, 漢字"),
        ("a\x1b[31mred", "a\\x1b[31mred"),
        ("line\nend\r\t", "line\\nend\\r\\t"),
        ("c1\x9b31m", "c1\\x9b31m"),
        ("\u202egpj.exe", "\\u202egpj.exe"),
        ("\U000e0001", "\\U000e0001"),
        ("byte\udcff", "byte\\xff"),
    ],
)
def test_terminal_control_characters_are_escaped(text, shown):
    assert escape_controls(text) == shown


def test_line_ends_can_be_kept():
    assert escape_controls("a\nb\x1b", keep="\n") == "a\nb\\x1b"


def test_a_large_body_is_not_decoded_whole():
    assert preview(b"x" * 10_000_000, 10) == "xxxxxxxxx…"
    assert preview("é".encode() * 1000, 10).endswith("…")


def test_columns_line_up_whatever_the_characters():
    text = table(("NAME", "N"), [("漢字", "5"), ("a\x1b", "12345")], right="N")
    lines = text.splitlines()
    assert lines[2] == "a\\x1b  12345"
    assert {width(line) for line in lines} == {12}


def test_fields_are_aligned():
    assert fields([("a", "1\n"), ("long", "2")]) == "a     1\\n\nlong  2"


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (None, "–"),
        (0, "0.0s"),
        (-3, "0.0s"),
        (9.94, "9.9s"),
        (10, "10s"),
        (65, "1m 5s"),
        (7200, "2h 0m"),
        (90_061, "1d 1h"),
    ],
)
def test_durations_show_their_two_largest_units(seconds, text):
    assert age(seconds) == text


def test_timestamps_are_utc_with_milliseconds():
    assert iso(None) is None
    assert iso(1_700_000_000_007) == "2023-11-14T22:13:20.007Z"
    assert timestamp(1_700_000_000_007) == "2023-11-14 22:13:20.007Z"
    assert iso(1 << 60) == f"{1 << 60} ms"


def test_sizes_and_counts_have_units():
    assert [size(n) for n in (0, 1023, 1536, 5 << 20, 3 << 40)] == [
        "0 B",
        "1023 B",
        "1.5 KiB",
        "5.0 MiB",
        "3.0 TiB",
    ]
    assert [pluralize(n, "line") for n in (0, 1, 2000)] == ["0 lines", "1 line", "2,000 lines"]
    assert truncate("abcdef", 4) == "abc…"


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "<1ms"), (0.0009, "<1ms"), (0.001, "1ms"), (0.25, "250ms"), (1.5, "1.5s"), (None, "–")],
)
def test_elapsed(seconds, text):
    assert elapsed(seconds) == text
