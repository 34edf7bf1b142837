"""`Redactor` and the stored form of redaction rules."""

import json
import re

import pytest

from embedq.broker.redaction.redaction import HIDDEN, Patterns
from embedq.broker.redaction.redaction_rules import position_rules, setting_rules
from embedq.broker.redaction.redactor import UNAVAILABLE, Redactor


def stored(patterns=(), names=(), parameters=()):
    rules = [*setting_rules(Patterns(patterns), names), *position_rules("j", parameters, names)]
    return Redactor(rules)


def shown(redactor, value):
    return json.loads(redactor.body(json.dumps(value).encode()))


@pytest.mark.parametrize(
    ("pattern", "value", "expected"),
    [
        (r"pw=\S+", {"a": "use pw=1 now", "b": 2}, {"a": f"use {HIDDEN} now", "b": 2}),
        (r'"pin": \d+', {"pin": 1234, "b": 2}, {"pin": HIDDEN, "b": 2}),
        (r'"pw":"[^"]*"', [{"pw": "x", "b": 2}], [{"pw": HIDDEN, "b": 2}]),
        (r"^\d{8}$", [12345678, "12345678", 1], [HIDDEN, HIDDEN, 1]),
        (r'"card":\{.*?\}', {"card": {"n": 1}, "b": 2}, {"card": HIDDEN, "b": 2}),
        (r'"pw","\w+"', {"job": "j", "args": ["pw", "x"]}, {"job": "j", "args": [HIDDEN] * 2}),
    ],
)
def test_patterns_keep_json_valid(pattern, value, expected):
    assert shown(stored([pattern]), value) == expected


def test_names_match_positions_keywords_and_nested_fields():
    redactor = stored(names=["Token", "keys"], parameters=["user", "token", "*keys"])
    call = {"job": "j", "args": ["ann", "t", "k1", "k2"], "kwargs": {"x": [{"TOKEN": 1, "y": 2}]}}
    assert shown(redactor, call) == {
        "job": "j",
        "args": ["ann", HIDDEN, HIDDEN, HIDDEN],
        "kwargs": {"x": [{"TOKEN": HIDDEN, "y": 2}]},
    }
    assert shown(redactor, {"job": "j", "args": ["t"], "offset": 1})["args"] == [HIDDEN]
    assert shown(redactor, {"job": "other", "args": ["a", "b"]})["args"] == ["a", "b"]


@pytest.mark.parametrize("body", [b'{"a":1,"token":"s3cr', b'{"job":"j","args":["s3cr'])
def test_truncated_body_is_cut_at_the_first_possible_secret(body):
    assert b"s3cr" not in stored(names=["token"], parameters=["token"]).body(body)


def test_values_are_hidden_in_their_escaped_forms():
    secret = 'p\u00e4ss "wo\\rd"'
    hide = stored(names=["pw", "pin"]).for_body(json.dumps({"pw": secret, "pin": 42}).encode())
    for text in (secret, repr(secret), json.dumps(secret), "p%C3%A4ss+%22wo%5Crd%22"):
        assert hide(text).strip("'\"") == HIDDEN
    assert hide("pin 42, order 1420") == f"pin {HIDDEN}, order 1420"


def test_plain_text_pattern_is_not_stored():
    pattern = "|".join(map(re.escape, ["sk.live|1", "other secret"]))
    assert "live" not in str(list(setting_rules(Patterns([pattern]), ())))
    assert stored([pattern])("ssk.live|1 sk other secret") == f"s{HIDDEN} sk {HIDDEN}"


def test_function_of_another_process_hides_all_data_on_request():
    rules = list(setting_rules(str.strip, ()))
    call = {"job": "j", "args": [1], "kwargs": {"a": 2}}
    hidden = {"job": "j", "args": [UNAVAILABLE], "kwargs": {"a": UNAVAILABLE}}
    assert shown(Redactor(rules), call) == call
    assert shown(Redactor(rules, strict=True), call) == hidden
    assert shown(Redactor(rules, Patterns(["x"]), ["card"]), call) == hidden
    assert shown(Redactor(rules, str.strip, strict=True), call) == call
