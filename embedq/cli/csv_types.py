"""Conversion of the cells of CSV rows to the types that --type assigns to their columns."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Final, NamedTuple

import msgspec

from embedq.cli.csv_dates import ORDERS, check_date_format, to_date
from embedq.cli.csv_numbers import SEPARATORS, to_float, to_int
from embedq.cli.spool import Spool
from embedq.errors import InvalidOption, InvalidPayload, short_repr

_TYPES: Final = ("text", "text-or-null", "int", "float", "bool", "date", "json")
_BOOLEANS: Final = {
    **dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "off", "0"), False),
}
_DECIMAL_HINT: Final = "pass --decimal . or --decimal , to name the decimal separator"
_DATE_HINT: Final = 'pass --date-format, such as "%d/%m/%Y" or "%m/%d/%Y"'

_NumberedRow = tuple[int, dict[str, str]]


class _Doubt(NamedTuple):
    """A cell that has different values in the formats that fit."""

    line: int
    problem: str
    hint: str


class _Formats:
    """The formats that fit all cells so far: one of two alternatives, or both.

    `names` describes the alternatives, and `chosen` is the format that an option has set.
    """

    def __init__(self, names: Mapping[str, str], chosen: str | None, hint: str) -> None:
        self._names = names
        self._fitting = [chosen] if chosen else list(names)
        self._hint = hint
        #: Why only one format fits, for error messages.
        self._reason = ""
        #: The first ambiguous cell. Values are provisional until `settle` has cleared it.
        self.doubt: _Doubt | None = None

    def read(
        self, parse: Callable[[str, str], object], column: str, text: str, line: int
    ) -> object:
        """Return the value of a cell, which is provisional if there is a `doubt`."""
        if len(self._fitting) == 1:
            try:
                return parse(text, self._fitting[0])
            except ValueError as error:
                raise ValueError(f"{error}{self._reason}") from None
        values = {}
        errors = []
        for each in self._fitting:
            try:
                values[each] = parse(text, each)
            except ValueError as error:
                errors.append(str(error))
        if not values:
            raise ValueError(errors[0])
        value, *others = values.values()
        if errors:
            self._fitting = list(values)
            name = self._names[self._fitting[0]]
            self._reason = f"; {short_repr(text)} on line {line} can only be read with {name}"
        elif others and others[0] != value and self.doubt is None:
            problem = f"{short_repr(text)} in column {column!r} could be {value} or {others[0]}"
            self.doubt = _Doubt(line, problem, self._hint)
        return value

    def settle(self) -> bool:
        """Clear the doubt if only one format is left, and return whether there is none."""
        if len(self._fitting) == 1:
            self.doubt = None
        return self.doubt is None


class RowConverter:
    """Converts the rows of the file `name`. `types` are the values of --type.

    All numeric columns share one format, and each date column has its own.
    """

    def __init__(
        self,
        name: str,
        columns: Sequence[str],
        types: Sequence[str],
        decimal: str | None,
        date_format: str | None,
    ) -> None:
        if date_format is not None:
            check_date_format(date_format)
        self._name = name
        self._date_format = date_format
        self._numbers = _Formats(SEPARATORS, decimal, _DECIMAL_HINT)
        self._formats = [self._numbers]
        #: The types by column name.
        self.types = dict(self._parse_option(option, columns) for option in types)
        self._readers = [
            (column, kind, self._reader(column, kind))
            for column, kind in self.types.items()
            if kind != "text"  # the default, which keeps an empty cell
        ]

    def convert(self, rows: Iterator[_NumberedRow]) -> Iterator[tuple[int, Mapping[str, object]]]:
        """Yield each row with its typed cells converted. An empty one becomes None."""
        if not self._readers:
            yield from rows
        for line, row in rows:
            converted = self._convert_row(line, row)
            if self._doubt() is None:
                yield line, converted
            else:
                yield from self._resolve((line, row), rows)

    def _resolve(
        self, first: _NumberedRow, rows: Iterator[_NumberedRow]
    ) -> Iterator[tuple[int, Mapping[str, object]]]:
        """Hold rows back until later cells leave one reading of them, and then convert them."""
        with closing(Spool()) as held:
            held.append(first[0], msgspec.json.encode(first[1]))
            while not all(each.settle() for each in self._formats) and (item := next(rows, None)):
                self._convert_row(*item)
                held.append(item[0], msgspec.json.encode(item[1]))
            if doubt := self._doubt():
                message = f"{self._name}, line {doubt.line}: {doubt.problem}"
                raise InvalidPayload(message, hint=doubt.hint, line=doubt.line)
            for line, data in held:
                yield line, self._convert_row(line, msgspec.json.decode(data))

    def _doubt(self) -> _Doubt | None:
        for formats in self._formats:
            if formats.doubt:
                return formats.doubt
        return None

    def _convert_row(self, line: int, row: dict[str, str]) -> dict[str, object]:
        converted: dict[str, object] = dict(row)
        for column, kind, read in self._readers:
            text = row[column] if kind == "text-or-null" else row[column].strip()
            try:
                converted[column] = read(text, line) if text else None
            except (ValueError, msgspec.DecodeError, RecursionError) as error:
                option = "--date-format" if kind == "date" else "--decimal"
                raise InvalidPayload(
                    f"{self._name}, line {line}: "
                    f"cannot convert {short_repr(text)} in column {column!r}: {error}",
                    hint=f"correct the value, or check --type and {option}",
                    line=line,
                ) from None
        return converted

    def _reader(self, column: str, kind: str) -> Callable[[str, int], object]:
        """Return a function that converts the text of a cell on a line."""
        match kind:
            case "int":
                return partial(self._numbers.read, to_int, column)
            case "float":
                return partial(self._numbers.read, to_float, column)
            case "date":
                self._formats.append(_Formats(ORDERS, self._date_format, _DATE_HINT))
                return partial(self._formats[-1].read, to_date, column)
            case "bool":
                return lambda text, _: _to_bool(text)
            case "json":
                return lambda text, _: msgspec.json.decode(text)
            case _:
                return lambda text, _: text

    def _parse_option(self, option: str, columns: Sequence[str]) -> tuple[str, str]:
        name, _, kind = map(str.strip, option.rpartition("="))
        if not name or kind.lower() not in _TYPES:
            raise InvalidOption(
                f"--type must be COLUMN=TYPE, got {option!r}",
                hint=f"valid types: {', '.join(_TYPES)}",
                argument="type",
            )
        similar = [column for column in columns if column.casefold() == name.casefold()]
        if name not in columns and len(similar) != 1:
            known = ", ".join(map(short_repr, columns))
            raise InvalidOption(
                f"--type {option}: {self._name} has no column {name!r}; its columns are {known}",
                hint="use one of these names, or pass --header-row N if they are not the names",
                argument="type",
            )
        return name if name in columns else similar[0], kind.lower()


def _to_bool(text: str) -> bool:
    if text.lower() not in _BOOLEANS:
        raise ValueError("expected true or false")
    return _BOOLEANS[text.lower()]
