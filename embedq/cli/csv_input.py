"""Conversion of CSV rows to JSON messages. Input that can be read in several ways is refused."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, dropwhile, islice
from typing import Final

import msgspec

from embedq.cli.csv_header import (
    VALUE,
    Header,
    Row,
    could_be_one_column,
    find_header,
    find_second_header,
    has_totals,
    lacks_label,
)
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
#: The column names that R's `write.table` writes by default.
_SPACE_SEPARATED: Final = re.compile(r'"[^"]*"( "[^"]*")+[\r\n]*')
_PLAIN_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)([.,][0-9]+)?")
_NUMBER_WITH_COMMA: Final = re.compile(r"[-+]?[0-9][0-9.\s]*(,[0-9]+)+(\.[0-9]+)?")
_BYTE_ORDER_MARK: Final = "\ufeff"
_HEADER_HINT: Final = (
    "pass --header-row N with the line that has the column names, or --columns NAMES if none has"
)


class _InvalidCsv(Exception):
    """A syntax error in the row that starts on `line`."""

    def __init__(self, line: int) -> None:
        self.line = line


class CsvReader:
    """Reads CSV input. The keyword arguments are the options of `embedq put --csv`.

    The constructor detects the delimiter and reads the header row.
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
    ) -> None:
        csv.field_size_limit(max(csv.field_size_limit(), source.line_bytes))
        self._name = source.name
        self._first_row: dict[str, str] = {}
        self._skip_note: str | None = None
        decoded = ((line[0], line[1].decode()) for line in source.lines(endings=True) if line)
        lines = islice(decoded, (header_row or 1) - 1, None)
        lines_after_blanks = dropwhile(lambda line: _BLANK_LINE.fullmatch(line[1]), lines)
        sample = _take_sample(lines_after_blanks)
        if sample and (declared := _SEPARATOR_LINE.fullmatch(sample[0][1])):
            delimiter = delimiter or declared[1]
            del sample[0]
        if not sample:
            raise InvalidPayload(
                f"{self._name} has no rows", hint="check the file and --header-row"
            )
        explicit = bool(columns or header_row)
        self._delimiter = (
            _parse_delimiter(delimiter) if delimiter else self._detect(sample, explicit=explicit)
        )
        first, has_labels = self._locate_header(sample, explicit=explicit, renamed=bool(columns))
        self._title_lines = first - sample[0][0]
        texts = [text for number, text in sample if number >= first]
        # In a hand-written "a, b" file, the space belongs to the delimiter.
        spaced = texts[0].count(f"{self._delimiter} ") == texts[0].count(self._delimiter) > 0
        rest = (text for _, text in lines_after_blanks)
        self._rows = self._parse(first, chain(texts, rest), spaced=spaced)
        names = columns.split(",") if columns else []
        has_header = bool(header_row or not names)
        header = next(self._rows, None) if has_header else None
        #: The fields of the header row, or the given names if the file has none.
        self._header = header.fields if header else names or [""]
        label = [""] if has_header and has_labels else []
        self._columns = [name.strip() for name in names or label + self._header]
        self._check_width(first, label + self._header)
        self._check_columns(first, explicit=explicit)
        self._converter = RowConverter(self._name, self.columns, types, decimal, date_format)

    @property
    def columns(self) -> list[str]:
        """The names of the columns."""
        return list(filter(None, self._columns))

    def messages(self) -> Iterator[Line]:
        """Yield the line number and JSON body of each row."""
        for number, row in self._converter.convert(self.rows()):
            body = msgspec.json.encode(row)
            if len(body) > LIMITS.body_bytes:
                raise too_long(self._name, number)
            yield number, body

    def rows(self) -> Iterator[tuple[int, dict[str, str]]]:
        """Yield the line number and the cells of each row, by column name."""
        columns = self._columns
        required = max(index for index, name in enumerate(columns, 1) if name)
        has_unnamed = "" in columns
        headers = (self._header, columns)
        count, number, fields = 0, 0, [""]
        for number, fields, _, marked in self._rows:
            count += 1
            # A single value may equal its column's name.
            if fields in headers and (required > 1 or marked):
                raise self._error(number, "the header row is repeated", "remove this line")
            if len(fields) < required or "".join(fields[len(columns) :]).strip():
                problem = f"expected {pluralize(required, 'field')}, got {len(fields)}"
                hint = (
                    f"correct the row, and quote values that contain {self._delimiter!r}; "
                    "if there is a title above the column names, pass --header-row N"
                )
                if len(columns) == 1 and self._delimiter == ",":
                    hint += _number_column_hint([",".join(fields)])
                raise self._error(number, problem, hint)
            row = dict(zip(columns, fields, strict=False))
            if has_unnamed:
                self._check_unnamed(number, fields)
                row.pop("", None)
            self._first_row = self._first_row or row
            yield number, row
        if count > 1 and has_totals(fields):
            hint = "remove this row or, if it is data, move it above another row"
            raise self._error(number, "the last row appears to have totals", hint)

    def notes(self) -> list[str]:
        """Return what the user must be told about the rows that have been read."""
        count = self._title_lines
        title = f"skipped {pluralize(count, 'line')} above the column names of {self._name}"
        return list(filter(None, [title if count else None, self._skip_note]))

    def suggested_types(self) -> str:
        """Return --type options for the numbers in the first row, unless types were given."""
        return " ".join(
            "--type " + quote(f"{name}={'float' if match[2] else 'int'}")
            for name, value in self._first_row.items()
            if not self._converter.types and (match := _PLAIN_NUMBER.fullmatch(value))
        )

    def _error(self, number: int, problem: str, hint: str) -> InvalidPayload:
        return InvalidPayload(f"{self._name}, line {number}: {problem}", hint=hint, line=number)

    def _detect(self, sample: list[tuple[int, str]], *, explicit: bool) -> str:
        """Return the delimiter that splits the header row, and preferably all rows alike."""
        number, text = sample[0]
        if text.startswith(('{"', "[{")) or text.rstrip("\r\n") in {"{", "["}:
            hint = "for one JSON document per line, use --lines --content-type json"
            raise self._error(number, "this is JSON, not CSV", hint)
        if _SPACE_SEPARATED.fullmatch(text):
            return " "
        ranks = {}
        splitting = []
        for each in _DELIMITERS:
            rows = _sample_rows(sample, each)
            header = Header(0) if explicit or not rows else find_header(rows)
            widths = [len(row.fields) for row in rows[header.position :]] or [1]
            if widths[0] > 1:
                is_ragged = len(set(widths[header.lacks_label :])) > 1
                ranks[each] = (1 in widths, rows[header.position].line, is_ragged)
            elif 2 * widths.count(1) <= len(widths):
                splitting.append(each)
        best = [each for each, rank in ranks.items() if rank == min(ranks.values())]
        if len(best) > 1:
            names = " or ".join(_DELIMITERS[each] for each in best)
            problem = f"the delimiter is ambiguous: it could be {names}"
            raise self._error(number, problem, "pass --delimiter")
        if splitting and not best:
            problem = f"one column name is followed by {_DELIMITERS[splitting[0]]}-separated rows"
            hint = "pass --header-row N to skip a title, or --delimiter for a single column"
            raise self._error(number, problem, hint + _number_column_hint(dict(sample).values()))
        return best[0] if best else ","

    def _locate_header(
        self, sample: list[tuple[int, str]], *, explicit: bool, renamed: bool
    ) -> tuple[int, bool]:
        """Return the line of the header row, and whether it has no field for the row labels."""
        rows = _sample_rows(sample, self._delimiter)
        if not rows:
            return sample[0][0], False
        header = Header(0, lacks_label(rows)) if explicit else find_header(rows)
        line = rows[header.position].line
        texts = dict(sample)
        hint = "pass --header-row N with the line that has the column names"
        if header.doubtful:
            problem = "this row could be a title, or the column names of a table with row labels"
            raise self._error(line, problem, hint + _number_column_hint(texts.values()))
        # A space after each comma is usual in text, such as an address that lacks its quotes.
        is_text = texts[line].count(", ") == texts[line].count(self._delimiter)
        if is_text and could_be_one_column(rows, header.position):
            problem = "this row could be the column names below a title, or a value with commas"
            raise self._error(line, problem, f"{hint}, or quote the values that contain commas")
        if not explicit and (second := find_second_header(rows[header.position :])):
            problem = f"the column names could be on line {line} or line {second.line}"
            raise self._error(line, problem, hint)
        # R quotes the names or uses tabs. Otherwise, the extra field could be any, as in 9,50.
        is_certain = renamed or self._delimiter == "\t" or texts[line].startswith('"')
        return line, header.lacks_label and is_certain

    def _parse(self, first: int, lines: Iterable[str], *, spaced: bool) -> Iterator[Row]:
        try:
            yield from _parse_rows(first, lines, self._delimiter, spaced=spaced)
        except _InvalidCsv as error:
            hint = 'close every quoted value, write a quote inside it as "", or pass --delimiter'
            raise self._error(error.line, f"invalid CSV: {error.__cause__}", hint) from None

    def _check_columns(self, number: int, *, explicit: bool) -> None:
        seen = set()
        for name in filter(None, self._columns):
            if not explicit and VALUE.fullmatch(name):
                problem = f"expected column names, got the value {short_repr(name)}"
                raise self._error(number, problem, _HEADER_HINT)
            if name in seen:
                problem = f"the column name {short_repr(name)} is used twice"
                raise self._error(number, problem, "give each column a unique name")
            seen.add(name)
        if not seen:
            raise self._error(number, "there are no column names", _HEADER_HINT)

    def _check_width(self, number: int, header: list[str]) -> None:
        """Refuse replacement names that do not correspond to the fields of the header row."""
        count = len(self._columns)
        if count > len(header) or any(map(str.strip, header[count:])):
            problem = (
                f"--columns has {pluralize(count, 'name')}, but the header row has "
                f"{pluralize(len(header), 'column')}"
            )
            hint = "give one name per column; to skip the first column, start with a comma"
            raise self._error(number, problem, hint)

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
                f"line {number} but no name; name the column to keep it"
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


def _parse_rows(
    first: int, lines: Iterable[str], delimiter: str, *, spaced: bool
) -> Iterator[Row]:
    """Yield the rows that are not empty. `first` is the number of the first line.

    Spreadsheets quote the values of a TSV file, but most other programs do not. A TSV line with
    text after a closing quote is therefore split at its tabs, and keeps its quotes.
    """
    line = ""
    before = 0
    marked = False
    after_gap = False

    def without_marks() -> Iterator[str]:
        nonlocal line, marked
        for line in lines:
            if line.startswith(_BYTE_ORDER_MARK) and reader.line_num == before:  # not in quotes
                line = line[1:]  # noqa: PLW2901
                marked = True
            yield line

    reader = csv.reader(without_marks(), delimiter=delimiter, skipinitialspace=spaced, strict=True)
    while True:
        before = reader.line_num
        marked = False
        try:
            fields = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            is_literal = "expected after" in str(error) and reader.line_num == before + 1
            if delimiter != "\t" or not is_literal:
                raise _InvalidCsv(first + before) from error
            fields = line.rstrip("\r\n").split("\t")
        is_empty = not any(map(str.strip, fields))
        if not is_empty:
            yield Row(first + before, fields, after_gap, marked)
        after_gap = is_empty


def _sample_rows(sample: list[tuple[int, str]], delimiter: str) -> list[Row]:
    """Return the rows of the sample, up to the first syntax error."""
    rows = []
    with suppress(_InvalidCsv):
        for row in _parse_rows(sample[0][0], dict(sample).values(), delimiter, spaced=True):
            rows.append(row)  # noqa: PERF402  # keeps the rows before an error
    return rows


def _parse_delimiter(text: str) -> str:
    names = {name: each for each, name in _DELIMITERS.items()} | {"\\t": "\t", "space": " "}
    delimiter = names.get(text.lower(), text)
    if len(delimiter) != 1 or delimiter in '"\r\n':
        raise InvalidOption(
            f"--delimiter must be one character other than a quote or newline, got {text!r}",
            hint="use comma, semicolon or tab",
            argument="delimiter",
        )
    return delimiter
