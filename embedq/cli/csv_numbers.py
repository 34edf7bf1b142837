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


class Cell(NamedTuple):
    """The text of a cell, and its position in the file."""

    line: int
    column: str
    text: str

    def __str__(self) -> str:
        return f"{short_repr(self.text)} on line {self.line}"


class NumberParser:
    """Parses the numbers of the file `name`. An invalid number raises ValueError.

    Without `decimal`, each number is read with the separator that it implies. A number such as
    2.000 implies none. It is read with a decimal point if the file is comma-separated, unless
    `check_separator` refuses the file.
    """

    def __init__(self, name: str, decimal: str | None, *, comma_separated: bool) -> None:
        self._name = name
        self._decimal = decimal
        self._comma_separated = comma_separated
        #: The first number of each column that implies a decimal comma, a point or neither.
        self._commas: dict[str, Cell] = {}
        self._points: dict[str, Cell] = {}
        self._ambiguous: dict[str, Cell] = {}

    def to_int(self, cell: Cell) -> int:
        """Parse an integer."""
        if cell.text.isdecimal():
            return int(cell.text)
        if match := _INTEGER.fullmatch(self._normalize(cell)):
            return int(match[1])
        raise ValueError("expected an integer")

    def to_float(self, cell: Cell) -> float:
        """Parse a finite number."""
        text = self._normalize(cell)
        if _FLOAT.fullmatch(text) and math.isfinite(value := float(text)):
            return value
        raise ValueError("expected a number")

    def check_separator(self) -> None:
        """After the last row, raise InvalidPayload if a decimal comma puts a point in doubt.

        A column whose other numbers imply only a decimal point is not in doubt.
        """
        for column, ambiguous in self._ambiguous.items():
            comma = self._commas.get(column)
            if comma is None and column not in self._points:
                comma = _first(self._commas)
            if comma is not None:
                raise InvalidPayload(
                    f"{self._name}: {comma} implies a decimal comma, so the point in {ambiguous} "
                    "could be a decimal or a thousands separator",
                    hint="pass --decimal , if points separate thousands, or correct the values",
                    line=max(ambiguous.line, comma.line),
                )

    def warning(self) -> str | None:
        """Return a warning unless the numbers so far have one known decimal separator."""
        point = _first(self._points)
        comma = _first(self._commas)
        if point and comma:
            return (
                f"warning: {self._name}: {comma} implies a decimal comma, but {point} a decimal "
                "point; check the values, or pass --decimal to accept only one separator"
            )
        if (ambiguous := _first(self._ambiguous)) and not point:
            return (
                f"warning: {self._name}: {ambiguous} was read with a decimal point; "
                "pass --decimal , if points separate thousands, or --decimal . to confirm"
            )
        return None

    def _normalize(self, cell: Cell) -> str:
        """Remove thousands separators and convert a decimal comma to a point."""
        text = cell.text.replace("\N{MINUS SIGN}", "-")
        decimal = self._decimal or self._infer_separator(text, cell)
        if grouped := _GROUPED[decimal].fullmatch(text):
            text = text.replace(grouped[1], "")
        if decimal == "," and "." in text:
            raise ValueError("expected a number with a decimal comma")
        return text.replace(decimal, ".")

    def _infer_separator(self, text: str, cell: Cell) -> str:
        """Return the decimal separator of a number, and record what it implies for the file."""
        if _AMBIGUOUS.fullmatch(text):
            # Most comma-separated files come from programs and locales with a decimal point.
            if "," in text or not self._comma_separated:
                raise ValueError("it could have a decimal or a thousands separator")
            self._ambiguous.setdefault(cell.column, cell)
            return "."
        is_comma = text.count(",") == 1 and text.rfind(",") > text.rfind(".")
        decimal = "," if is_comma or text.count(".") > 1 else "."
        if "." in text or "," in text:
            (self._commas if decimal == "," else self._points).setdefault(cell.column, cell)
        return decimal


def _first(cells: dict[str, Cell]) -> Cell | None:
    return next(iter(cells.values()), None)
