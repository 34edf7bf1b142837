"""Parsing of the numbers in a CSV file, and the check of its decimal separator."""

from __future__ import annotations

import math
import re
from typing import Final, NamedTuple

from embedq.errors import InvalidPayload, short_repr

_FLOAT: Final = re.compile(r"[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?")
_INTEGER: Final = re.compile(r"([-+]?[0-9]+)(\.0*)?")
_AMBIGUOUS: Final = re.compile(r"[-+]?[1-9][0-9]{0,2}[.,][0-9]{3}")
#: Digits in groups of three, by decimal separator.
_GROUPED: Final = {
    ".": re.compile(r"[-+]?[1-9][0-9]{0,2}([,'\u2019\s])[0-9]{3}(\1[0-9]{3})*(\.[0-9]*)?"),
    ",": re.compile(r"[-+]?[1-9][0-9]{0,2}([.'\u2019\s])[0-9]{3}(\1[0-9]{3})*(,[0-9]*)?"),
}


class _Cell(NamedTuple):
    line: int
    text: str

    def __str__(self) -> str:
        return f"{short_repr(self.text)} on line {self.line}"


class NumberParser:
    """Parses the numbers of the file `name`. An invalid number raises ValueError.

    Without `decimal`, each number is read with the separator that it implies. A number such as
    2.000 implies none. It is read with a decimal point if the file is comma-separated and no other
    number implies a decimal comma.
    """

    def __init__(self, name: str, decimal: str | None, *, comma_separated: bool) -> None:
        self._name = name
        self._decimal = decimal
        self._comma_separated = comma_separated
        #: The first number that implies each decimal separator.
        self._first_with: dict[str, _Cell] = {}
        self._first_ambiguous: _Cell | None = None

    def to_int(self, text: str, line: int) -> int:
        """Parse an integer."""
        if text.isdecimal():
            return int(text)
        if match := _INTEGER.fullmatch(self._normalize(text, line)):
            return int(match[1])
        raise ValueError("expected an integer")

    def to_float(self, text: str, line: int) -> float:
        """Parse a finite number."""
        text = self._normalize(text, line)
        if _FLOAT.fullmatch(text) and math.isfinite(value := float(text)):
            return value
        raise ValueError("expected a number")

    def check_separator(self) -> None:
        """Raise InvalidPayload if a decimal point was assumed in a file with a decimal comma."""
        ambiguous, comma = self._first_ambiguous, self._first_with.get(",")
        if ambiguous and comma:
            raise InvalidPayload(
                f"{self._name}: {comma} implies a decimal comma, so the point in {ambiguous} "
                "could be a decimal or a thousands separator",
                hint="pass --decimal , if points separate thousands, or correct the values",
                line=max(ambiguous.line, comma.line),
            )

    def warning(self) -> str | None:
        """Return a warning unless the numbers so far have one known decimal separator."""
        point, comma = self._first_with.get("."), self._first_with.get(",")
        if point and comma:
            return (
                f"warning: {self._name}: {comma} implies a decimal comma, but {point} a decimal "
                "point; check the values, or pass --decimal to accept only one separator"
            )
        if self._first_ambiguous and not point:
            return (
                f"warning: {self._name}: {self._first_ambiguous} was read with a decimal point; "
                "pass --decimal , if points separate thousands, or --decimal . to confirm"
            )
        return None

    def _normalize(self, text: str, line: int) -> str:
        """Remove thousands separators and convert a decimal comma to a point."""
        text = text.replace("\N{MINUS SIGN}", "-")
        decimal = self._decimal or self._infer_separator(text, line)
        if grouped := _GROUPED[decimal].fullmatch(text):
            text = text.replace(grouped[1], "")
        if decimal == "," and "." in text:
            raise ValueError("expected a number with a decimal comma")
        return text.replace(decimal, ".")

    def _infer_separator(self, text: str, line: int) -> str:
        """Return the decimal separator of a number, and record what it implies for the file."""
        if _AMBIGUOUS.fullmatch(text):
            # Most comma-separated files come from programs and locales with a decimal point.
            if "," in text or not self._comma_separated:
                raise ValueError("it could have a decimal or a thousands separator")
            self._first_ambiguous = self._first_ambiguous or _Cell(line, text)
            return "."
        is_comma = text.count(",") == 1 and text.rfind(",") > text.rfind(".")
        decimal = "," if is_comma or text.count(".") > 1 else "."
        if decimal not in self._first_with and ("." in text or "," in text):
            self._first_with[decimal] = _Cell(line, text)
        return decimal
