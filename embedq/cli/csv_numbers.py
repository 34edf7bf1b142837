"""Parsing of the numbers in a CSV file. An invalid number raises ValueError."""

from __future__ import annotations

import math
import re
from typing import Final

#: The decimal separators and their names.
SEPARATORS: Final = {".": "a decimal point", ",": "a decimal comma"}

_FLOAT: Final = re.compile(r"[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?")
_INTEGER: Final = re.compile(r"([-+]?[0-9]+)(\.0*)?")
#: Digits in groups of three, by decimal separator. The first group cannot start with a zero.
_GROUPED: Final = {
    ".": re.compile(r"[-+]?[1-9][0-9]{0,2}([,'\u2019\s])[0-9]{3}(\1[0-9]{3})*(\.[0-9]*)?"),
    ",": re.compile(r"[-+]?[1-9][0-9]{0,2}([.'\u2019\s])[0-9]{3}(\1[0-9]{3})*(,[0-9]*)?"),
}


def to_int(text: str, decimal: str) -> int:
    """Parse an integer."""
    if text.isdecimal():
        return int(text)
    if match := _INTEGER.fullmatch(_normalize(text, decimal)):
        return int(match[1])
    raise ValueError("expected an integer")


def to_float(text: str, decimal: str) -> float:
    """Parse a finite number."""
    text = _normalize(text, decimal)
    if _FLOAT.fullmatch(text) and math.isfinite(value := float(text)):
        return value
    raise ValueError("expected a number")


def _normalize(text: str, decimal: str) -> str:
    """Remove thousands separators and convert a decimal comma to a point."""
    text = text.replace("\N{MINUS SIGN}", "-")
    if grouped := _GROUPED[decimal].fullmatch(text):
        text = text.replace(grouped[1], "")
    if decimal == "," and "." in text:
        raise ValueError("expected a number with a decimal comma")
    return text.replace(decimal, ".")
