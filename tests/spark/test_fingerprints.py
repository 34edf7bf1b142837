"""Error fingerprints."""

from __future__ import annotations

import traceback

import pytest

from embedq.support.fingerprints import (
    LENGTH,
    error_location,
    fingerprint,
    normalize_message,
)
from embedq.support.spark_errors import headline


def raised(error):
    def inner():
        raise error

    try:
        inner()
    except type(error):
        return traceback.format_exc()
    raise AssertionError


def test_message_does_not_affect_the_fingerprint():
    one = fingerprint("ValueError", "order 17", raised(ValueError("order 17")))
    other = fingerprint("ValueError", "order 18 of x", raised(ValueError("order 18 of x")))
    assert one == other
    assert len(one) == LENGTH


def test_type_and_function_affect_the_fingerprint():
    here = raised(ValueError("x"))
    assert fingerprint("ValueError", "x", here) != fingerprint("KeyError", "x", here)
    elsewhere = here.replace("in inner", "in outer")
    assert fingerprint("ValueError", "x", here) != fingerprint("ValueError", "x", elsewhere)


def test_line_numbers_and_directories_are_ignored():
    here = 'File "/srv/a/app.py", line 7, in ship\n'
    moved = 'File "/opt/b/app.py", line 99, in ship\n'
    assert fingerprint("E", "", here) == fingerprint("E", "", moved)
    assert error_location(here) == "app:ship"


def test_normalized_message_is_used_without_a_traceback():
    assert error_location(None) == ""
    assert fingerprint("E", "order 1 is late", None) == fingerprint("E", "order 22 is late", "")
    assert fingerprint("E", "order 1 is late", None) != fingerprint("E", "no stock", None)


@pytest.mark.parametrize(
    ("text", "left"),
    [
        (None, ""),
        ("no row 'a' in 12 s", "no row '…' in # s"),
        ("response 'no such row'", "response 'no such row'"),
        ("s3 or ec2 is down", "s# or ec# is down"),
        ("http_404, invalid_utf8, ERROR-17-B", "http_#, invalid_utf#, ERROR-#-B"),
        ("commits abcdef12 and 12ab34cd", "commits # and #"),
        ("at 0x7f00aa", "at #"),
        ("0123456789abcdef0123456789abcdef failed", "# failed"),
        ("deadbeef is a word, facade too", "deadbeef is a word, facade too"),
        ("\ud800 half a character", "\ud800 half a character"),
    ],
)
def test_message_normalization(text, left):
    assert normalize_message(text) == left
    assert len(fingerprint("E", text, None)) == LENGTH


@pytest.mark.parametrize(
    ("kind", "message"), [("pyspark.errors.Unknown", "no table: "), ("OSError", "\nno table:")]
)
def test_headline_without_a_cause_is_the_first_line_with_text(kind, message):
    assert headline(kind, f"{message}\n\tat org.apache.spark.A.run(A.scala)") == "no table:"
