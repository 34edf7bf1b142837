"""Conversion and validation of queue and put options."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, TypedDict

import pytest

from embedq.app.options import Encoder, make_draft, policy_changes, timeout_seconds
from embedq.errors import InvalidOption, InvalidPayload
from embedq.policy import RetryPolicy

NOW = 1_700_000_000_000
DAY = 86_400_000


@dataclass
class Order:
    number: int


def drafted(**options: Any):
    return make_draft(0, b"x", NOW, 600_000, options)


def test_delay_at_and_ttl_accept_every_time_type() -> None:
    assert drafted(delay="5m").available_at_ms == NOW + 300_000
    assert drafted(delay=timedelta(seconds=2)).available_at_ms == NOW + 2000
    moment = datetime.fromtimestamp(NOW / 1000 + 60, UTC)
    assert drafted(at=moment).available_at_ms == NOW + 60_000
    assert drafted(at=NOW / 1000 + 1.5).available_at_ms == NOW + 1500
    assert drafted(at=0).available_at_ms == 0
    both = drafted(ttl="1d", delay="1h")
    assert (both.expires_at_ms, both.available_at_ms) == (NOW + DAY, NOW + DAY // 24)


def test_other_put_options_reach_the_draft() -> None:
    draft = drafted(
        priority=5, dedup_key="d", ordering_key="o", max_attempts=9, headers={"a": "b"}
    )
    assert (draft.priority, draft.dedup_key, draft.ordering_key) == (5, "d", "o")
    assert (draft.max_attempts, draft.headers, draft.dedup_window_ms) == (9, {"a": "b"}, 600_000)
    assert drafted(max_attempts=None).max_attempts == 0
    assert drafted().max_attempts is None


@pytest.mark.parametrize(
    ("options", "argument"), [({"delay": 1, "at": 1}, "at"), ({"ttl": "1s", "delay": "2s"}, "ttl")]
)
def test_conflicting_put_options_are_refused(options, argument):
    with pytest.raises(InvalidOption) as caught:
        drafted(**options)
    assert caught.value.details["argument"] == argument


def test_queue_options_become_policy_fields() -> None:
    changes = policy_changes(
        RetryPolicy(max_attempts=None), {"lease": "1m", "retain": "7d", "max_length": 5}
    )
    assert changes == {
        "max_attempts": 0,
        "lease_ms": 60_000,
        "retain_ms": 7 * DAY,
        "max_length": 5,
    }
    assert policy_changes(None, {}) == {}
    assert policy_changes(None, {"retain": None, "max_attempts": None}) == {
        "retain_ms": None,
        "max_attempts": 0,
    }


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"max_lenght": 5}, "max_length="),
        ({"colour": "red"}, "max_attempts, "),
        ({"lease": "1ms"}, "0.1.*43200.*'1ms'"),
    ],
)
def test_queue_option_error_suggests_valid_names_or_values(options, expected):
    with pytest.raises(InvalidOption, match=expected):
        policy_changes(None, options)


def test_encoder_accepts_only_the_queue_type() -> None:
    assert Encoder("q", Order)(Order(1)) == (2, b'{"number":1}')
    with pytest.raises(InvalidPayload, match=r"Order.*int"):
        Encoder("q", Order)(3)
    assert Encoder("q", float)(3) == (2, b"3")
    assert Encoder("q", bytes)(bytearray(b"x")) == (0, b"x")
    assert Encoder("q", list[int])([1]) == (2, b"[1]")
    assert Encoder("q", None)("text") == (1, b"text")
    with pytest.raises(InvalidPayload):
        Encoder("q", None)(object())


def test_timeouts_are_converted_to_seconds() -> None:
    assert (timeout_seconds(None), timeout_seconds("2m"), timeout_seconds(0)) == (None, 120, 0)
    with pytest.raises(InvalidOption, match="timeout"):
        timeout_seconds(-1)


class OrderDict(TypedDict):
    number: int


@pytest.mark.parametrize("body_type", [OrderDict, Any])
def test_encoder_supports_types_without_isinstance(body_type):
    assert Encoder("q", body_type)({"number": 1}) == (2, b'{"number":1}')


def test_encoder_refuses_a_body_that_would_lose_a_key_and_names_it():
    with pytest.raises(InvalidPayload, match="note"):
        Encoder("q", OrderDict)({"number": 1, "note": "urgent"})
