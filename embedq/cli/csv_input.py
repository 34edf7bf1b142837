"""Conversion of CSV rows to JSON messages. Input that can be read in several ways is refused."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, dropwhile, islice
from typing import Final

import msgspec

from embedq.cli.csv_dates import DateParser
from embedq.cli.csv_numbers import NumberParser
from embedq.cli.csv_types import RowConverter
from embedq.cli.formatting import pluralize
from embedq.cli.line_input import Input, Line, too_long
from embedq.errors import InvalidOption, InvalidPayload, short_repr
from embedq.limits import LIMITS, MIB
from embedq.platform.shell import quote

_DELIMITERS: Final = {",": "comma", ";": "semicolon", "\t": "tab", "|": "pipe"}
#: The lines and characters from which the delimiter is detected.
_SAMPLE_LINES, _SAMPLE_CHARS = 100, MIB
_SEPARATOR_LINE: Final = re.compile(r'"?sep=(.)"?[\r\n]*', re.IGNORECASE)
_BLANK_LINE: Final = re.compile(r"[\s,;]*")
#: A number or date, which is unlikely to be a column name.
_VALUE: Final = re.compile(r"[-+]?[0-9][0-9.,:/ -]*")
_PLAIN_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)([.,][0-9]+)?")
_NUMBER_WITH_COMMA: Final = re.compile(r"[-+]?[0-9][0-9.\s]*(,[0-9]+)+(\.[0-9]+)?")
_BYTE_ORDER_MARK: Final = "\ufeff"
_HEADER_HINT: Final = (
    "pass --header-row N with the line that has the column names, or --columns NAMES if none has"
)


class CsvReader:
    """Reads CSV input. The keyword arguments are the options of `embedq put --csv`.

    The constructor detects the delimiter and reads the header row. `allow_nul` accepts NUL
    characters after the first line.
    """

    def __init__(
        self,
        source: Input,
        *,
        types: Sequence[str] = (),
        delimiter: str | None = None,
        decimal: str | None = None,
        date_format: str | None = None,
        header_row: int | None = None,
        columns: str | None = None,
        allow_nul: bool = False,
    ) -> None:
        csv.field_size_limit(max(csv.field_size_limit(), source.line_bytes))
        self._allow_nul = allow_nul
        self._name = source.name
        self._first_row: dict[str, str] = {}
        self._skip_note: str | None = None
        lines = islice(self._decode(source), (header_row or 1) - 1, None)
        lines_after_blanks = dropwhile(lambda line: _BLANK_LINE.fullmatch(line[1]), lines)
        sample = _take_sample(lines_after_blanks)
        if sample and (declared := _SEPARATOR_LINE.fullmatch(sample[0][1])):
            delimiter = delimiter or declared[1]
            del sample[0]
        if not sample:
            raise InvalidPayload(
                f"{self._name} has no rows", hint="check the file and --header-row"
            )
        first = sample[0][0]
        texts = [text for _, text in sample]
        self._delimiter = _parse_delimiter(delimiter) if delimiter else self._detect(first, texts)
        # In a hand-written "a, b" file, the space belongs to the delimiter.
        spaced = texts[0].count(f"{self._delimiter} ") == texts[0].count(self._delimiter) > 0
        rest = (text for _, text in lines_after_blanks)
        self._rows = self._parse(first, chain(texts, rest), spaced=spaced)
        names = columns.split(",") if columns else []
        #: The fields of the header row, or the given names if the file has none.
        self._header = names if names and not header_row else next(self._rows, (first, [""]))[1]
        self._columns = [name.strip() for name in names or self._header]
        self._check_width(first)
        self._check_columns(first, explicit=bool(columns or header_row))
        self._numbers = NumberParser(self._name, decimal, comma_separated=self._delimiter == ",")
        self._converter = RowConverter(
            self._name, self.columns, types, self._numbers, DateParser(date_format)
        )

    @property
    def columns(self) -> list[str]:
        """The names of the columns."""
        return list(filter(None, self._columns))

    def messages(self) -> Iterator[Line]:
        """Yield the line number and JSON body of each row."""
        for number, row in self.rows():
            body = msgspec.json.encode(self._converter.convert(number, row))
            if len(body) > LIMITS.body_bytes:
                raise too_long(self._name, number)
            yield number, body
        self._numbers.check_separator()

    def rows(self) -> Iterator[tuple[int, dict[str, str]]]:
        """Yield the line number and the cells of each row, by column name."""
        columns = self._columns
        required = max(index for index, name in enumerate(columns, 1) if name)
        has_unnamed = "" in columns
        for number, fields in self._rows:
            if self._is_header(fields, one_column=required == 1):
                raise self._error(number, "the header row is repeated", "remove this line")
            if len(fields) < required or "".join(fields[len(columns) :]).strip():
                problem = f"expected {pluralize(required, 'field')}, got {len(fields)}"
                hint = f"correct the row, and quote values that contain {self._delimiter!r}"
                if not self._first_row:
                    hint += "; if there is a title above the column names, pass --header-row N"
                if len(columns) == 1 and self._delimiter == ",":
                    hint += _number_column_hint([",".join(fields)])
                raise self._error(number, problem, hint)
            row = dict(zip(columns, fields, strict=False))
            if has_unnamed:
                self._check_unnamed(number, fields)
                row.pop("", None)
            self._first_row = self._first_row or row
            yield number, row

    def notes(self) -> list[str]:
        """Return what the user must be told about the rows that have been read."""
        return list(filter(None, [self._skip_note, self._numbers.warning()]))

    def suggested_types(self) -> str:
        """Return --type options for the numbers in the first row, unless types were given."""
        return " ".join(
            "--type " + quote(f"{name}={'float' if match[2] else 'int'}")
            for name, value in self._first_row.items()
            if not self._converter.types and (match := _PLAIN_NUMBER.fullmatch(value))
        )

    def _error(self, number: int, problem: str, hint: str) -> InvalidPayload:
        return InvalidPayload(f"{self._name}, line {number}: {problem}", hint=hint, line=number)

    def _decode(self, source: Input) -> Iterator[tuple[int, str]]:
        hint = "save it as CSV UTF-8"
        for number, line in filter(None, source.lines(endings=True)):
            if b"\0" in line and (number == 1 or not self._allow_nul):
                raise self._error(number, "the data is binary, not CSV", hint)
            try:
                yield number, line.decode()
            except UnicodeDecodeError:
                hint += ", or name its encoding, such as --encoding cp1252"
                raise self._error(number, "not valid UTF-8", hint) from None

    def _detect(self, number: int, sample: list[str]) -> str:
        """Return the only delimiter that fits the first row, or else all rows, of the sample."""
        if sample[0].startswith(('{"', "[{")) or sample[0].rstrip("\r\n") in {"{", "["}:
            hint = "for one JSON document per line, use --lines --content-type json"
            raise self._error(number, "this is JSON, not CSV", hint)
        widths = {each: _field_counts(sample, each) for each in _DELIMITERS}
        candidates = [each for each, counts in widths.items() if counts[0] > 1]
        if len(candidates) > 1:
            candidates = [each for each in candidates if len(set(widths[each])) == 1] or candidates
        if len(candidates) > 1:
            names = " or ".join(_DELIMITERS[each] for each in candidates)
            problem = f"the delimiter is ambiguous: it could be {names}"
            raise self._error(number, problem, "pass --delimiter")
        if candidates:
            return candidates[0]
        for each, counts in widths.items():
            if 2 * counts.count(1) <= len(counts):
                problem = f"one column name is followed by {_DELIMITERS[each]}-separated rows"
                hint = "pass --header-row N to skip a title, or --delimiter for a single column"
                raise self._error(number, problem, hint + _number_column_hint(sample))
        return ","

    def _parse(
        self, first: int, lines: Iterable[str], *, spaced: bool
    ) -> Iterator[tuple[int, list[str]]]:
        """Yield the rows that are not blank, with the number of their first line."""
        number = first
        try:
            for line_count, fields in _records(lines, self._delimiter, spaced=spaced):
                if any(map(str.strip, fields)):
                    yield number, fields
                number = first + line_count
        except csv.Error as error:
            hint = 'close every quoted value, and write a quote inside it as ""'
            raise self._error(number, f"invalid CSV: {error}", hint) from None

    def _check_columns(self, number: int, *, explicit: bool) -> None:
        seen = set()
        for name in filter(None, self._columns):
            if not explicit and _VALUE.fullmatch(name):
                problem = f"expected column names, got the value {short_repr(name)}"
                raise self._error(number, problem, _HEADER_HINT)
            if name in seen:
                problem = f"the column name {short_repr(name)} is used twice"
                raise self._error(number, problem, "give each column a unique name")
            seen.add(name)
        if not seen:
            raise self._error(number, "there are no column names", _HEADER_HINT)

    def _check_width(self, number: int) -> None:
        """Refuse replacement names that do not correspond to the fields of the header row."""
        count = len(self._columns)
        if count > len(self._header) or any(map(str.strip, self._header[count:])):
            problem = (
                f"--columns has {pluralize(count, 'name')}, but the header row has "
                f"{pluralize(len(self._header), 'column')}"
            )
            hint = "give one name per column; to skip the first column, start with a comma"
            raise self._error(number, problem, hint)

    def _is_header(self, fields: list[str], *, one_column: bool) -> bool:
        """Return whether a row repeats the header row, as in files that were concatenated."""
        headers = (self._header, self._columns)
        if fields[0].startswith(_BYTE_ORDER_MARK):
            # After the mark, the parser has treated the quotes of the first name as text.
            return self._unquoted(fields) in map(self._unquoted, headers)
        return not one_column and fields in headers  # a single value may equal its column's name

    def _unquoted(self, fields: list[str]) -> str:
        line = self._delimiter.join(fields)
        return re.sub(f'[" {_BYTE_ORDER_MARK}]', "", line).rstrip(self._delimiter)

    def _check_unnamed(self, number: int, fields: list[str]) -> None:
        """Refuse values without a column name, except the row labels that pandas and R write."""
        for index, (name, value) in enumerate(zip(self._columns, fields, strict=False), 1):
            if name or not value.strip():
                continue
            # A first row without a label is probably a second header row, or the table's own.
            if index > 1 or (self._first_row and not self._skip_note):
                problem = f"column {index} has the value {short_repr(value)} but no name"
                hint = "name the column; if there is a title above the names, pass --header-row N"
                raise self._error(number, problem, hint)
            self._skip_note = self._skip_note or (
                f"skipped column 1 of {self._name}, which has the value {short_repr(value)} on "
                f"line {number} but no name; name the column to keep it, or pass --header-row N "
                "if there is a title above the names"
            )


def _number_column_hint(lines: Iterable[str]) -> str:
    """Return an addition to a hint if a line is one number that was split at its comma."""
    if any(_NUMBER_WITH_COMMA.fullmatch(line.strip()) for line in lines):
        return "; for one column of numbers such as 9,50, pass --delimiter semicolon and --decimal"
    return ""


def _take_sample(lines: Iterator[tuple[int, str]]) -> list[tuple[int, str]]:
    sample = []
    size = 0
    for line in islice(lines, _SAMPLE_LINES):
        sample.append(line)
        size += len(line[1])
        if size >= _SAMPLE_CHARS:
            break
    return sample


def _records(
    lines: Iterable[str], delimiter: str, *, spaced: bool
) -> Iterator[tuple[int, list[str]]]:
    """Yield the number of lines read so far and the fields of each row. Raises csv.Error.

    Spreadsheets quote the values of a TSV file, but most other programs do not. A TSV line with
    text after a closing quote is therefore split at its tabs, and keeps its quotes.
    """
    line = ""
    source = (line := each for each in lines)
    reader = csv.reader(source, delimiter=delimiter, skipinitialspace=spaced, strict=True)
    while True:
        before = reader.line_num
        try:
            fields = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            is_literal = "expected after" in str(error) and reader.line_num == before + 1
            if delimiter != "\t" or not is_literal:
                raise
            fields = line.rstrip("\r\n").split("\t")
        yield reader.line_num, fields


def _field_counts(sample: list[str], delimiter: str) -> list[int]:
    """Return the number of fields in each row, up to the first syntax error."""
    counts = []
    with suppress(csv.Error):
        for _, fields in _records(sample, delimiter, spaced=True):
            if any(map(str.strip, fields)):
                counts.append(len(fields))  # keeps the rows before an error
    return counts or [1]


def _parse_delimiter(text: str) -> str:
    names = {name: each for each, name in _DELIMITERS.items()} | {"\\t": "\t"}
    delimiter = names.get(text.lower(), text)
    if len(delimiter) != 1 or delimiter in '"\r\n':
        raise InvalidOption(
            f"--delimiter must be one character other than a quote or newline, got {text!r}",
            hint="use comma, semicolon or tab",
            argument="delimiter",
        )
    return delimiter
