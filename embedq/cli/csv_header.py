"""Recognition of the rows of a CSV file that are not data: titles, the header row and totals."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Final, NamedTuple

#: A number or date, which is unlikely to be a column name.
VALUE: Final = re.compile(r"[-+]?[0-9][0-9.,:/ -]*")
_TOTALS: Final = re.compile(r"(grand )?(totals?|sum):?", re.IGNORECASE)
#: A value that has digits but no letters, such as $1,250.00.
_AMOUNT: Final = re.compile(r"\W*[0-9][\W0-9]*")
_DIGIT: Final = re.compile(r"[0-9]")


class Row(NamedTuple):
    """A row that is not empty."""

    #: The number of its first line.
    line: int
    fields: list[str]
    #: Whether an empty row precedes it.
    after_gap: bool
    #: Whether it started with a byte order mark, as the first row of a joined file does.
    marked: bool

    def filled(self) -> set[int]:
        """Return the indexes of the cells that are not empty."""
        return {index for index, field in enumerate(self.fields) if field.strip()}


class Header(NamedTuple):
    """The position of the header row in a list of rows."""

    position: int
    #: Whether the row has no field for a first column of row labels, as R writes it.
    lacks_label: bool = False
    #: Whether the row could also be a title.
    doubtful: bool = False


def find_header(rows: Sequence[Row]) -> Header:
    """Return the first row that fills the table's width, apart from a column of row labels.

    If the rows above it could be part of the table, return the first row instead. The reader then
    refuses the values that have no column name.
    """
    columns = max((row.filled() for row in rows), key=len)
    if len(columns) == 1:
        return Header(0)
    position = next(index for index, row in enumerate(rows) if row.filled() >= columns - {0})
    header = Header(position, doubtful=len(rows[position].filled()) == 1)
    for index, below in enumerate(rows[1 : position + 2]):
        if not below.after_gap and lacks_label(rows[index:]):
            # Without a number or date, the row below could be the header row.
            doubtful = len(rows[index].fields) == 1 or not _has_value(below)
            header = Header(index, lacks_label=True, doubtful=doubtful)
    above, (names, *data) = rows[: header.position], rows[header.position :]
    if header.lacks_label:
        names = names._replace(fields=["", *names.fields])
    return header if not above or _has_only_titles(above, names, data) else Header(0)


def find_second_header(rows: Sequence[Row]) -> Row | None:
    """Return a row after an empty row that could be the header row instead of the first one.

    The rows above it would be a preamble that is as wide as the table.
    """
    columns = rows[0].filled()
    for index, (row, below) in enumerate(pairwise(rows[1:]), 2):
        is_candidate = row.after_gap and not below.after_gap and row.filled() == columns
        if is_candidate and not _has_value(row) and _names_numbers(row, rows[index:]):
            return row
    return None


def could_be_one_column(rows: Sequence[Row], position: int) -> bool:
    """Return whether only its width shows that the row at `position` is the header row."""
    header = rows[position]
    is_below_one_name = position > 0 and not header.after_gap and len(rows[0].fields) == 1
    return is_below_one_name and not _names_numbers(header, rows[position + 1 :])


def lacks_label(rows: Sequence[Row]) -> bool:
    """Return whether the first row names all columns of the other rows except one."""
    names, *data = rows
    width = len(names.fields)
    return (
        len(names.filled()) == width
        and all(len(row.fields) == width + 1 for row in data)
        and any(row.fields[-1].strip() for row in data)
    )


def has_totals(fields: Sequence[str]) -> bool:
    """Return whether a row that is not empty has only a label such as "Total", and numbers."""
    label, *values = filter(None, map(str.strip, fields))
    return bool(_TOTALS.fullmatch(label) and values) and all(map(_AMOUNT.fullmatch, values))


def _has_value(row: Row) -> bool:
    return any(VALUE.fullmatch(field.strip()) for field in row.fields)


def _has_only_titles(above: Sequence[Row], header: Row, below: Sequence[Row]) -> bool:
    """Return whether the rows above `header` are clearly not part of the table."""
    # A row with stray cells is the only one that uses their columns.
    if _has_value(header) or _used_columns(below) <= _used_columns(above):
        return False
    # A row that fills half of the width is a header row in which names are missing.
    if not header.after_gap and 2 * len(above[-1].filled()) >= max(len(header.filled()), 3):
        return False
    if _names_numbers(header, below):
        return True
    is_heading = len(above) <= len(below) + 1 and all(len(row.filled()) == 1 for row in above)
    has_three_names = len(header.filled()) >= 3 and not _with_digits(header)  # noqa: PLR2004
    return is_heading and (header.after_gap or has_three_names)


def _used_columns(rows: Sequence[Row]) -> set[int]:
    return {index for row in rows for index in row.filled()}


def _names_numbers(header: Row, below: Sequence[Row]) -> bool:
    """Return whether a column has a digit in all its values, but none in its name."""
    columns = (header.filled() - _with_digits(header)) & _used_columns(below)
    for row in below:
        columns -= row.filled() - _with_digits(row)
    return bool(columns)


def _with_digits(row: Row) -> set[int]:
    return {index for index, field in enumerate(row.fields) if _DIGIT.search(field)}
