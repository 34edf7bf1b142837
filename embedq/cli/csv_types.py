"""Conversion of the cells of CSV rows to the types that --type assigns to their columns."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from embedq.cli.csv_dates import DateParser
from embedq.cli.csv_numbers import Cell, NumberParser
from embedq.errors import InvalidOption, InvalidPayload, short_repr

_TYPES: Final = ("text", "text-or-null", "int", "float", "bool", "date", "json")
_BOOLEANS: Final = {
    **dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "off", "0"), False),
}


class RowConverter:
    """Converts the rows of the file `name`. `types` are the values of --type."""

    def __init__(
        self,
        name: str,
        columns: Sequence[str],
        types: Sequence[str],
        numbers: NumberParser,
        dates: DateParser,
    ) -> None:
        self._name = name
        self._numbers = numbers
        self._dates = dates
        #: The types by column name.
        self.types = dict(self._parse_option(option, columns) for option in types)

    def convert(self, line: int, row: dict[str, str]) -> dict[str, object]:
        """Return a row with its typed cells converted. An empty one becomes None."""
        converted: dict[str, object] = dict(row)
        for column, kind in self.types.items():
            if kind == "text":  # the default, which keeps an empty cell
                continue
            text = row[column] if kind == "text-or-null" else row[column].strip()
            try:
                cell = Cell(line, column, text)
                converted[column] = self._convert_cell(kind, cell) if text else None
            except (ValueError, msgspec.DecodeError, RecursionError) as error:
                option = "--date-format" if kind == "date" else "--decimal"
                raise InvalidPayload(
                    f"{self._name}, line {line}: "
                    f"cannot convert {short_repr(text)} in column {column!r}: {error}",
                    hint=f"correct the value, or check --type and {option}",
                    line=line,
                ) from None
        return converted

    def _convert_cell(self, kind: str, cell: Cell) -> object:
        match kind:
            case "int":
                return self._numbers.to_int(cell)
            case "float":
                return self._numbers.to_float(cell)
            case "bool":
                return _to_bool(cell.text)
            case "date":
                return self._dates.to_iso(cell.text)
            case "json":
                return msgspec.json.decode(cell.text)
            case _:
                return cell.text

    def _parse_option(self, option: str, columns: Sequence[str]) -> tuple[str, str]:
        column, _, kind = option.rpartition("=")
        if not column or kind.lower() not in _TYPES:
            raise InvalidOption(
                f"--type must be COLUMN=TYPE, got {option!r}",
                hint=f"valid types: {', '.join(_TYPES)}",
                argument="type",
            )
        if column not in columns:
            known = ", ".join(map(short_repr, columns))
            raise InvalidOption(
                f"--type {option}: {self._name} has no column {column!r}; its columns are {known}",
                hint="names are case-sensitive; to skip a title, pass --header-row N",
                argument="type",
            )
        return column, kind.lower()


def _to_bool(text: str) -> bool:
    if text.lower() not in _BOOLEANS:
        raise ValueError("expected true or false")
    return _BOOLEANS[text.lower()]
