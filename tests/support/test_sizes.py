"""Parsing of byte sizes."""

import pytest

from embedq.errors import InvalidOption
from embedq.support.sizes import parse_size


@pytest.mark.parametrize(
    ("value", "size"),
    [
        (0, 0),
        ("512", 512),
        ("512 b", 512),
        ("500M", 500_000_000),
        ("1MB", 1_000_000),
        ("8.2mb", 8_200_000),
        (" 2 GiB ", 2 << 30),
        ("1.5Ki", 1536),
        ("1T", 10**12),
    ],
)
def test_valid_size(value, size):
    assert parse_size(value, "limit") == size


@pytest.mark.parametrize("value", [-1, True, 1.5, None, "", "MB", "1iB", "1,5MB", "2.5", "-1K"])
def test_invalid_size_names_the_argument(value):
    with pytest.raises(InvalidOption, match="limit"):
        parse_size(value, "limit")
