"""Location of the header row among the first rows of a CSV file."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

#: A number or date, which is unlikely to be a column name.
VALUE: Final = re.compile(r"[-+]?[0-9][0-9.,:/ -]*")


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
    return header if header.doubtful or _has_only_titles(rows, header.position) else Header(0)


def lacks_label(rows: Sequence[Row]) -> bool:
    """Return whether the first row names all columns of the other rows except one."""
    names, *data = rows
    width = len(names.fields)
    return (
        len(names.filled()) == width
        and all(len(row.fields) == width + 1 for row in data)
        and any(row.fields[-1].strip() for row in data)
    )


def _has_value(row: Row) -> bool:
    return any(VALUE.fullmatch(field.strip()) for field in row.fields)


def _has_only_titles(rows: Sequence[Row], position: int) -> bool:
    """Return whether the rows above `position` are clearly not part of the table."""
    if position == 0:
        return True
    header = rows[position]
    below = rows[position + 1 :]
    widest = max(len(row.filled()) for row in rows[:position])
    # A stray cell makes one row wider than the header row, but not most rows below it.
    wider = sum(len(row.filled()) > widest for row in below)
    if _has_value(header) or (widest > 1 and 2 * wider <= len(below)):
        return False
    if header.after_gap:
        return True
    # A row that fills most of the width is a header row in which a name is missing.
    is_narrow = 2 * len(rows[position - 1].filled()) <= len(header.filled())
    return is_narrow and bool(below) and (widest > 1 or len(below) + 1 >= position)
