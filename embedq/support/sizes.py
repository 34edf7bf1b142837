"""Parsing of byte sizes such as "500MB"."""

import re
from typing import Final

from embedq.errors import invalid_value

_SIZE: Final = re.compile(r"([0-9]{1,18})(?:\.([0-9]{1,18}))?\s*(?:([KMGT])(I)?)?B?")


def parse_size(value: object, what: str) -> int:
    """Convert a size to bytes.

    Args:
        value: A number of bytes, or text such as "500M", "1MB" or "2 GiB". Units are
            case-insensitive. K, M, G and T are powers of 1000; Ki, Mi, Gi and Ti, of 1024.
        what: The name of the argument, for error messages.

    Raises:
        InvalidOption: The value is negative or is not a size.
    """
    if type(value) is int and value >= 0:
        return value
    if isinstance(value, str) and (match := _SIZE.fullmatch(value.strip().upper())):
        whole, fraction, prefix, binary = match.groups("")
        unit = (1024 if binary else 1000) ** " KMGT".index(prefix)
        if prefix or not fraction.strip("0"):
            return int(int(whole + fraction) * unit // 10 ** len(fraction))
    hint = 'use an integer, or a number with a unit, such as "64KiB", "500MB" or "2G"'
    raise invalid_value(what, value, "a size in bytes", hint)
