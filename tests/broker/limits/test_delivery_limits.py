"""Parsing of the limit options."""

import pytest

from embedq.broker.limits.options import Rate, parse_limits, parse_rate
from embedq.errors import InvalidOption


@pytest.mark.parametrize(
    ("text", "count", "period_ms"),
    [
        ("10/s", 10, 1_000),
        ("100 / 5m", 100, 300_000),
        ("3 per hour", 3, 3_600_000),
        ("1/0.5s", 1, 500),
    ],
)
def test_rates(text, count, period_ms):
    assert parse_rate(text) == Rate(count, period_ms)


@pytest.mark.parametrize(
    ("option", "value"),
    [
        *[("rate", each) for each in (5, "", "10", "0/s", "0.5/s", "1/0s", "1/M", "1/999d")],
        *[("concurrency_per_key", each) for each in (0, True, "2", 1 << 70)],
        ("rate_per_key", "fast"),
        ("key_header", "tenant"),
    ],
)
def test_invalid_options(option, value):
    with pytest.raises(InvalidOption, match=option):
        parse_limits(**{option: value})
