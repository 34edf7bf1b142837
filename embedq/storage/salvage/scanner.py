"""Find rows in the image of a damaged database.

The column types of a row identify its table, so a row is found as long as its own page is
readable, even without the schema, root page or interior pages.
"""

from __future__ import annotations

import sqlite3
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from embedq.storage import schema
from embedq.storage.fileformat import (
    TABLE_INTERIOR,
    BadText,
    Cell,
    Child,
    Malformed,
    Pages,
    Value,
    Walk,
    record,
)

#: Indexes from which queue and group names can be recovered if their tables are lost.
QUEUE_NAMES: Final = "sqlite_autoindex_queue_1"
GROUP_NAMES: Final = "sqlite_autoindex_consumer_group_1"
#: SQLite's table of AUTOINCREMENT counters.
NUMBERS: Final = "sqlite_sequence"
_SMALL: Final = {QUEUE_NAMES: (str, int), GROUP_NAMES: (int, str, int), NUMBERS: (str, int)}
_SCHEMA_COLUMNS: Final = 5

_TYPES: Final[dict[str, type]] = {"INTEGER": int, "TEXT": str, "BLOB": bytes}


class Row(NamedTuple):
    """A recovered row.

    Attributes:
        whole: False if the last value is truncated.
        used: The page is known to be in use rather than free.
        rowid_problem: Why the rowid is unreliable, or "".
        outside: The rowid is outside the range that the parent page assigns to this page.
    """

    table: str
    values: tuple[Value, ...]
    whole: bool = True
    used: bool = True
    rowid_problem: str = ""
    outside: bool = False


class Range(NamedTuple):
    """An inclusive range of rowids. None means unbounded."""

    first: int | None
    last: int | None


@dataclass(frozen=True, slots=True)
class Shape:
    """A table's column names, types and NOT NULL flags, and whether it has a rowid."""

    table: str
    columns: tuple[str, ...]
    types: tuple[type | None, ...]
    required: tuple[bool, ...]
    numbered: bool
    #: The values of the trailing columns that the rows of older versions lack.
    defaults: tuple[Value, ...] = ()

    def fit(self, values: list[Value]) -> tuple[Value, ...] | None:
        """Return the values if they are valid for this table, otherwise None."""
        absent = len(self.columns) - len(values)
        if not 0 <= absent <= len(self.defaults):
            return None
        if absent:
            values = [*values, *self.defaults[-absent:]]
        fitted: list[Value] = []
        for value, kind, required in zip(values, self.types, self.required, strict=True):
            if kind is bytes and isinstance(value, str | BadText):
                # One flipped bit changes the type from blob to text without changing the bytes.
                fitted.append(value.encode() if isinstance(value, str) else bytes(value))
                continue
            if value is None:
                if required:
                    return None
            elif isinstance(value, BadText) or (kind is not None and type(value) is not kind):
                return None
            fitted.append(value)
        return tuple(fitted)


def shapes_of(connection: sqlite3.Connection) -> dict[str, Shape]:
    """Return the shapes of the embedq tables in an intact database."""
    shapes: dict[str, Shape] = {}
    for table in schema.TABLES:
        info = connection.execute(f"PRAGMA table_info({table})").fetchall()
        optional = info[len(info) - schema.optional_columns(table) :]
        indexes = connection.execute(f"PRAGMA index_list({table})").fetchall()
        shapes[table] = Shape(
            table,
            tuple(row[1] for row in info),
            tuple(_TYPES.get(row[2]) for row in info),
            tuple(bool(row[3] or row[5]) for row in info),
            numbered=all(row[3] != "pk" for row in indexes),
            defaults=tuple(
                connection.execute(f"SELECT {row[4] or 'NULL'}").fetchone()[0] for row in optional
            ),
        )
    return shapes


def roots_of(pages: Pages) -> dict[str, int]:
    """Return the root page of each table and index whose schema row is readable."""
    found: dict[str, int] = {}
    for leaf in pages.walk(1).leaves:
        for cell in pages.cells(leaf.page)[0]:
            values = _decode(cell)
            if values is None or len(values) != _SCHEMA_COLUMNS:
                continue
            _, name, _, root, _ = values
            if isinstance(name, str) and isinstance(root, int) and 1 < root <= pages.count:
                found[name] = root
    return found


class RowScanner:
    """Scans a damaged image. The attributes are complete once `rows` is exhausted.

    Attributes:
        holes: Rowid ranges of unreadable subtrees, by table.
        spans: Rowid ranges that were read completely, by table.
        unreadable: Referenced pages that are not valid b-tree pages.
    """

    def __init__(
        self,
        pages: Pages,
        roots: dict[str, int],
        shapes: dict[str, Shape],
        *,
        mixed: bool = False,
    ) -> None:
        """Set `mixed` if some pages may be outdated because WAL frames were lost."""
        self._mixed = mixed
        self._pages = pages
        self._roots = roots
        self._shapes = shapes
        self.holes: dict[str, list[Range]] = {}
        self.spans: dict[str, list[Range]] = {}
        self.unreadable: list[int] = []

    def rows(self) -> Iterator[Row]:
        """Yield the rows reachable from each table's root, then those on orphaned pages."""
        pages = self._pages
        reached: set[int] = set()
        for name in (*schema.TABLES, *_SMALL):
            if name not in self._roots:
                continue
            walk = pages.walk(self._roots[name])
            self._note_holes(name, walk)
            reached |= walk.pages
            yield from self._of_tree(name, walk)
        for name in self._roots.keys() - set(schema.TABLES) - set(_SMALL):
            reached |= pages.walk(self._roots[name]).pages
        mapped, known = pages.mapped_free()
        listed, whole = pages.free()
        # A page is free if either the freelist or the pointer map says so, since one may be
        # damaged. If one may be outdated, both must agree.
        free = (listed & mapped if self._mixed else listed | mapped) - reached
        for number in range(2, pages.count + 1):
            if number in reached or number in free or pages.is_map(number):
                continue
            used = whole or number in known
            yield from self._of_page(Child(number, None, None), "", used=used)

    def stray_rows(self, strays: Iterable[bytes]) -> Iterator[Row]:
        """Yield the rows on the pages of damaged WAL frames."""
        for stray in strays:
            yield from self._of_page(Child(0, None, None), "", stray=stray)

    def _note_holes(self, name: str, walk: Walk) -> None:
        for hole in walk.holes:
            if hole.page:
                self.unreadable.append(hole.page)
            self._hole(name, hole)

    def _hole(self, name: str, subtree: Child) -> None:
        first = None if subtree.low is None else subtree.low + 1
        self.holes.setdefault(name, []).append(Range(first, subtree.high))

    def _of_tree(self, name: str, walk: Walk) -> Iterator[Row]:
        for leaf in walk.leaves:
            yield from self._of_page(leaf, name)
        for number in walk.interior:
            if self._pages.kind(number) != TABLE_INTERIOR:
                yield from self._of_page(Child(number, None, None), name)

    def _of_page(
        self, subtree: Child, name: str, *, used: bool = True, stray: bytes = b""
    ) -> Iterator[Row]:
        """Yield the rows of one page; `name` is the tree it belongs to, if that is known."""
        cells, bad = self._pages.cells(subtree.page, stray)
        rows: list[Row] = []
        for cell in cells:
            row = self._row(cell, name, used=used)
            if row is None:
                bad += 1
            else:
                rows.append(row)
        numbered = [row for row in rows if self._is_numbered(row.table)]
        if not numbered or stray:
            yield from rows
            if bad and name in self._shapes:
                self._hole(name, subtree)
            return
        chosen = _longest_increasing([_number(row) for row in numbered])
        numbers = [_number(row) for row, ordered in zip(numbered, chosen, strict=True) if ordered]
        table = numbered[0].table
        if bad or len(numbers) < len(numbered):
            self._hole(table, subtree)
            self.spans.setdefault(table, []).extend(Range(number, number) for number in numbers)
        else:
            self.spans.setdefault(table, []).append(Range(numbers[0], numbers[-1]))
        for row, ordered in zip(numbered, chosen, strict=True):
            rowid_problem = "" if ordered else "it is out of order on its page"
            yield row._replace(
                rowid_problem=rowid_problem, outside=not _in_range(subtree, _number(row))
            )

    def _row(self, cell: Cell, name: str, *, used: bool) -> Row | None:
        values = _decode(cell)
        if values is None:
            return None
        if name in _SMALL:
            wanted = _SMALL[name]
            fits = len(values) == len(wanted) and all(map(isinstance, values, wanted))
            return Row(name, tuple(values)) if fits else None
        if cell.rowid is not None:
            if not values or values[0] is not None:
                return None
            values[0] = cell.rowid
        for shape in self._shapes.values():
            if shape.numbered is (cell.rowid is None) or (shape.table == "meta" != name):
                continue
            fitted = shape.fit(values)
            if fitted is not None and not _is_index_entry(shape.table, fitted):
                return Row(shape.table, fitted, cell.whole, used)
        return None

    def _is_numbered(self, table: str) -> bool:
        shape = self._shapes.get(table)
        return shape is not None and shape.numbered


def _decode(cell: Cell) -> list[Value] | None:
    try:
        return record(cell.payload, whole=cell.whole)
    except Malformed:
        return None


def _is_index_entry(table: str, values: tuple[Value, ...]) -> bool:
    # An entry of msg_key (queue, key, seq, and seq as the row number) looks like a dedup key,
    # whose last value is a time.
    return table == "dedup" and values[2] == values[3]


def _number(row: Row) -> int:
    number = row.values[0]
    return number if isinstance(number, int) else 0


def _in_range(subtree: Child, number: int) -> bool:
    low, high = subtree.low, subtree.high
    return (low is None or number > low) and (high is None or number <= high)


def _longest_increasing(numbers: list[int]) -> list[bool]:
    """Mark the members of the longest increasing subsequence."""
    tails: list[int] = []
    where: list[int] = []
    before: list[int] = []
    for at, number in enumerate(numbers):
        rank = bisect_left(tails, number)
        before.append(where[rank - 1] if rank else -1)
        tails[rank : rank + 1] = [number]
        where[rank : rank + 1] = [at]
    chosen = [False] * len(numbers)
    at = where[-1] if where else -1
    while at >= 0:
        chosen[at] = True
        at = before[at]
    return chosen


def gaps(holes: Iterable[Range], spans: Iterable[Range], end: int) -> list[Range]:
    """Return the parts of the holes that no span covers, up to `end`, in order."""
    covered = sorted((span.first or 0, span.last or 0) for span in spans)
    found: list[Range] = []
    reached = 0
    at = 0
    for hole in sorted(
        (hole.first or 1, end if hole.last is None else hole.last) for hole in holes
    ):
        first, last = max(hole[0], reached + 1), min(hole[1], end)
        while at < len(covered) and covered[at][1] < first:
            at += 1
        index = at
        while first <= last:
            if index == len(covered) or covered[index][0] > last:
                found.append(Range(first, last))
                break
            start, stop = covered[index]
            if start > first:
                found.append(Range(first, start - 1))
            first = max(first, stop + 1)
            index += 1
        reached = max(reached, last)
    return found
