"""A part of a feed as one row of SQLite: which columns there are, the statement that joins them.

Knows: the columns of each feed, how the values of each become one long value.
Does not know: ranges, snapshots, who reads, what becomes of it.

Most columns of most queues have one value in thousands of rows: one queue, one kind, no key. What
is believed to be so is not listed: its smallest and largest value tell whether it is.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, Literal

import msgspec

from embedq.errors import MessagesGone, StoreCorrupt
from embedq.storage.statements import META_RANGE

ScanSource = Literal["messages", "history", "dead"]

#: Forms of statements that are kept: a client of the host may ask for any columns.
_FORMS: Final = 256
#: What parts the lines of a list; char(10) would be called for each row.
_LINE: Final = "'\n'"

#: What each feed is ordered by, its rows, and whose they are.
SOURCES: Final[dict[ScanSource, tuple[str, str, str]]] = {
    "messages": ("m.seq", "msg m NOT INDEXED", "m.queue"),
    "history": (
        "d.closed",
        "delivery d LEFT JOIN session s ON s.id=d.session LEFT JOIN msg m ON m.seq=d.seq",
        "d.grp",
    ),
    "dead": ("x.id", "dead x", "x.queue"),
}
#: Columns that are integers, by the names that readers use.
NUMBERS: Final[dict[ScanSource, dict[str, str]]] = {
    "messages": {
        "seq": "m.seq",
        "queue": "m.queue",
        "kind": "m.kind",
        "priority": "m.priority",
        "put_at": "m.put_at",
        "due_at": "m.due",
        "expires_at": "m.expires",
    },
    "history": {
        "closed": "d.closed",
        "seq": "d.seq",
        "group": "d.grp",
        "attempt": "d.attempt",
        "started_at": "d.started",
        "ended_at": "d.ended",
        "outcome": "d.outcome",
        "crashes": "d.crashes",
        "put_at": "m.put_at",
    },
    "dead": {
        "number": "x.id",
        "seq": "x.seq",
        "queue": "x.queue",
        "group": "x.grp",
        "died_at": "x.died",
        "put_at": "x.put_at",
        "kind": "x.kind",
        "priority": "x.priority",
    },
}
#: Columns that are texts or bytes.
TEXTS: Final[dict[ScanSource, dict[str, str]]] = {
    "messages": {"key": "m.okey", "headers": "m.headers", "body": "m.body"},
    "history": {"worker": "s.name", "error": "d.error"},
    "dead": {
        "reason": "x.reason",
        "detail": "x.detail",
        "moved_by": "x.moved_by",
        "attempts": "x.attempts",
        "key": "x.okey",
        "headers": "x.headers",
        "body": "x.body",
    },
}
#: By which column each feed can be filtered: numbers of outcomes, reasons of dead letters.
STATES: Final[dict[ScanSource, str]] = {"history": "d.outcome", "dead": "x.reason"}
#: Columns that say what the position says; they are never written beside it.
_POSITIONS: Final[dict[ScanSource, tuple[str, ...]]] = {
    "messages": ("seq",),
    "history": ("closed",),
    "dead": ("number",),
}


def list_names(
    feed: ScanSource, columns: tuple[str, ...], written: tuple[str, ...] | None = None
) -> tuple[str, ...]:
    """Return the lists of a part: of positions, of numbers, of lengths of texts.

    `written`: the columns that are written; None: all.
    """
    if written is not None:
        columns = tuple(name for name in columns if name in written)
    numbers = [name for name in columns if name in NUMBERS[feed]]
    texts = [name for name in columns if name in TEXTS[feed]]
    return ("position", *numbers, *texts)


def constant_columns(
    feed: ScanSource, columns: tuple[str, ...], written: tuple[str, ...] | None
) -> tuple[str, ...]:
    """Return the columns whose single value the statement asks for, in its order."""
    if written is None:
        return ()
    here = (*written, *_POSITIONS[feed])
    known = (*NUMBERS[feed], *TEXTS[feed])  # a client of the host may ask for anything
    return tuple(name for name in columns if name in known and name not in here)


@lru_cache(_FORMS)
def statement(
    feed: ScanSource,
    columns: tuple[str, ...],
    written: tuple[str, ...] | None,
    owners: int,
    states: int,
    *,
    blobs: bool,
) -> str:
    """Build the statement of a part. Its values: owners, after, through, states, rows.

    Its columns: how many rows, the last position; a list of numbers for each of `heading`; the
    joined texts that are written; then of each column of `unwritten` how many values are not NULL,
    the smallest and the largest. Of texts only the first is told.
    """
    position, rows, owner = SOURCES[feed]
    names = [name for name in columns if name in NUMBERS[feed] or name in TEXTS[feed]]
    asked = constant_columns(feed, columns, written)
    place = {name: f"c{number}" for number, name in enumerate(names)}
    known = {**NUMBERS[feed], **TEXTS[feed]}
    inner = ", ".join([f"{position} AS p", *[f"{known[name]} AS {place[name]}" for name in names]])
    lists = [f"group_concat(p, {_LINE})"]
    joined = []
    for name in list_names(feed, columns, written)[1:]:
        number = f"CAST({place[name]} AS INTEGER)"
        if name in TEXTS[feed]:
            number = f"length(CAST({place[name]} AS BLOB))"
            joined.append(_join(place[name], blobs=blobs))
        lists.append(f"group_concat(ifnull({number}, ''), {_LINE})")
    ends = [_ends(place[name], feed, name) for name in asked]
    whose = f"{owner} IN ({','.join('?' * owners)})"
    filtered = f" AND {STATES[feed]} IN ({','.join('?' * states)})" if states else ""
    wanted = ", ".join(["count(*), max(p)", *lists, *joined, *ends])
    return (
        f"SELECT {wanted} FROM (SELECT {inner} FROM {rows} "
        f"WHERE {whose} AND {position}>? AND {position}<=?{filtered} ORDER BY {position} LIMIT ?)"
    )


def _ends(column: str, feed: ScanSource, name: str) -> str:
    ends = f"min({column}), max({column})" if name in NUMBERS[feed] else "NULL, NULL"
    return f"count({column}), {ends}"


def _join(column: str, *, blobs: bool) -> str:
    if blobs:
        return f"CAST(group_concat(CAST({column} AS BLOB), '') AS BLOB)"
    return f"group_concat(hex({column}), '')"


#: The largest value SQLite may build for a part; what needs more is read again with fewer rows.
PART_BYTES: Final = 32 << 20
#: The most a single row may need: nothing larger can be in a file.
_ROW_BYTES: Final = 1_000_000_000
#: How many seqs one statement may look at, where few of them belong to the queues asked for.
_SPAN: Final = 200_000
#: Where the numbers of an epoch begin in the order of closing (embedq.storage.sqlite).
_CLOSING_SHIFT: Final = 40
_OF_ITS_OWN: Final = (
    "give each query an option `group` of its own; failOnDataLoss=false goes on with what there is"
)


class ScanRequest(msgspec.Struct, frozen=True):
    """Rows of a feed with a position in (after, through], at most about `rows` of them.

    `of`: whose, by number: queues; of the history, one group. `states`: outcomes by number, or
    reasons of dead letters; none means all. `varying`: the columns that are listed without a look
    whether all rows have one value; None: all are.
    """

    feed: ScanSource
    of: tuple[int, ...]
    after: int
    through: int
    columns: tuple[str, ...]
    rows: int = 8192
    states: tuple[int | str, ...] = ()
    varying: tuple[str, ...] | None = None

    def remaining_after(self, part: ScanResult) -> ScanRequest:
        """Return what is left of the range after a part of it."""
        return msgspec.structs.replace(self, after=part.reached, varying=part.written)

    going_on = remaining_after  # TEMP-ALIAS going_on -> remaining_after


class ScanResult(msgspec.Struct, frozen=True):
    """All wanted rows with a position up to `reached`, in order; there may be none.

    `numbers`: for each name of `list_names()` a line for each row, empty where there is NULL.
    `texts`: the values of a column one after another; their lengths are among the numbers.
    `written`: the columns that have a list; None: all. `same`: the value that each other column
    has in all rows, of texts NULL; none is told of a column that says what the position says.
    """

    reached: int
    rows: int
    numbers: dict[str, bytes]
    texts: dict[str, bytes]
    written: tuple[str, ...] | None = None
    same: dict[str, int | None] = {}
    deleted: dict[int, int] = {}


class Extent(msgspec.Struct, frozen=True):
    """How far a feed goes: the positions of its first and its last row, both 0 if it is empty.

    `ceiling`: no position above it was ever given; who has read further has read another file.
    """

    first: int
    head: int
    ceiling: int


class GroupInfo(msgspec.Struct, frozen=True):
    """A group: the number of its queue, its name, and up to where its messages may be gone."""

    queue: int
    name: str
    floor: int


class ScanInfo(msgspec.Struct, frozen=True):
    """What a reader of a feed must know of the file, from one snapshot.

    `queues`: names by number. `retained`: the numbers of queues with retain=. `key`: what ids are
    made with.
    """

    queues: dict[int, str]
    retained: tuple[int, ...]
    groups: dict[int, GroupInfo]
    extent: Extent
    key: bytes
    deleted: dict[int, int] = {}


def read(
    connection: sqlite3.Connection, wanted: ScanRequest, part_bytes: int | None = None
) -> ScanResult:
    """Return the next part of a feed. Call again with `after=part.reached` until `through`.

    No value in it has more than `part_bytes` (PART_BYTES), unless a single row has.
    """
    rows = wanted.rows
    most = part_bytes or PART_BYTES
    while True:
        size = most if rows > 1 else _ROW_BYTES
        before = connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, size)
        try:
            return _read(connection, wanted, rows)
        except sqlite3.DataError as error:  # SQLITE_TOOBIG: large bodies
            if rows == 1 or error.sqlite_errorcode != sqlite3.SQLITE_TOOBIG:
                raise
            rows = max(rows // 8, 1)
        finally:
            connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, before)


def _read(connection: sqlite3.Connection, wanted: ScanRequest, rows: int) -> ScanResult:
    end = _end(connection, wanted, rows)
    # The end of a part of the history was chosen by the number of rows, whole commits.
    most = -1 if wanted.feed == "history" else rows
    values = (*wanted.of, wanted.after, end, *wanted.states, most)
    blobs = joins_blobs(connection)
    written = wanted.varying
    while True:
        form = (wanted.feed, wanted.columns, written, len(wanted.of), len(wanted.states))
        found = connection.execute(statement(*form, blobs=blobs), values).fetchone()
        same, varying = _alike(constant_columns(wanted.feed, wanted.columns, written), found)
        if not varying:
            break
        # Looked for in vain: it is written from here on, and in this part.
        written = (*(written or ()), *varying)
    count, last, *lists = found
    if count == most:
        end = last
    names = list_names(wanted.feed, wanted.columns, written)
    numbers = {name: str(one or "").encode() for name, one in zip(names, lists, strict=False)}
    joined = iter(lists[len(names) :])
    texts = {
        name: b"" if name in same else _bytes(next(joined), blobs=blobs)
        for name in wanted.columns
        if name in TEXTS[wanted.feed]
    }
    return ScanResult(end, count, numbers, texts, written, same, _deleted(connection, wanted.feed))


def _alike(
    names: Sequence[str], found: Sequence[object]
) -> tuple[dict[str, int | None], list[str]]:
    """Return the value of each column that has only one, and which have several.

    The last values of a row tell how many are not NULL, and the smallest and the largest of them.
    """
    rows, ends = found[0], found[len(found) - 3 * len(names) :]
    same: dict[str, int | None] = {}
    varying = []
    for place, name in enumerate(names):
        filled, low, high = ends[3 * place : 3 * place + 3]
        if filled == 0:
            same[name] = None
        elif filled == rows and low == high and isinstance(low, int):
            same[name] = low
        else:
            varying.append(name)
    return same, varying


def _bytes(joined: bytes | str | None, *, blobs: bool) -> bytes:
    if isinstance(joined, str) and not blobs:
        return bytes.fromhex(joined)
    return joined if isinstance(joined, bytes) else b""


def _end(connection: sqlite3.Connection, wanted: ScanRequest, rows: int) -> int:
    """Return how far one statement may look."""
    if wanted.feed == "messages":
        # Where few of the messages are wanted, the limit alone would not bound the look.
        return min(wanted.through, wanted.after + _SPAN)
    if wanted.feed == "dead":
        return wanted.through
    # Deliveries that were closed in one commit have one position: all of them, or none.
    sql = (
        "SELECT closed FROM delivery WHERE grp=? AND closed IS NOT NULL AND closed>? "
        "AND closed<=? ORDER BY closed LIMIT 1 OFFSET ?"
    )
    window = (*wanted.of, wanted.after, wanted.through, rows - 1)
    found = connection.execute(sql, window).fetchone()
    return wanted.through if found is None else int(found[0])


_joining: list[bool] = []


def joins_blobs(connection: sqlite3.Connection) -> bool:
    """Whether this SQLite joins bytes with zeros among them; an old one stops at the first."""
    if not _joining:
        sql = "SELECT length(CAST(group_concat(x'610062', '') AS BLOB))"
        _joining.append(connection.execute(sql).fetchone()[0] == len(b"a\0b"))
    return _joining[0]


def extent(connection: sqlite3.Connection, feed: ScanSource) -> Extent:
    """Return how far a feed goes, over all queues.

    Positions are given in the order of the commits: whoever has read up to the head has missed
    nothing, and nothing will be added below it.
    """
    if feed == "dead":
        first, head = _numbers(connection, "SELECT min(id), max(id) FROM dead")
        (ceiling,) = _numbers(connection, "SELECT seq FROM sqlite_sequence WHERE name='dead'")
    elif feed == "history":
        ends = "SELECT min(closed), max(closed) FROM delivery WHERE grp=? AND closed IS NOT NULL"
        groups = connection.execute("SELECT id FROM consumer_group").fetchall()
        found = [_numbers(connection, ends, group[0]) for group in groups]
        known = [ends for ends in found if ends[-1]]
        first = min((ends[0] for ends in known), default=0)
        head = max((ends[-1] for ends in known), default=0)
        ceiling = (_meta(connection, "epoch") + 1) << _CLOSING_SHIFT
    else:
        (first,) = _numbers(connection, "SELECT min(seq) FROM msg")
        (head,) = _numbers(connection, "SELECT max(seq) FROM msg")
        ceiling = _meta(connection, "seq_reserved")
    return Extent(first, head, max(head, ceiling))


def scan_info(connection: sqlite3.Connection, feed: ScanSource) -> ScanInfo:
    """Return what a reader must know before it chooses what to read. Raises StoreCorrupt."""
    queues = connection.execute("SELECT id, name, retained FROM queue").fetchall()
    groups = connection.execute("SELECT id, queue, name, floor FROM consumer_group").fetchall()
    return ScanInfo(
        {number: name for number, name, _ in queues},
        tuple(number for number, _, retained in queues if retained),
        {number: GroupInfo(*values) for number, *values in groups},
        extent(connection, feed),
        store_key(connection),
        _deleted(connection, feed),
    )


def check_offsets(connection: sqlite3.Connection, groups: Sequence[int], after: int) -> None:
    """See that these groups, by number, still hold all messages after a position.

    In the snapshot in which they are read: what that shows of them was not gone then. Raises
    MessagesGone.
    """
    sql = (
        "SELECT g.floor, g.name, q.name FROM consumer_group g JOIN queue q ON q.id=g.queue "
        "WHERE g.id=?"
    )
    for number in groups:
        row = connection.execute(sql, (number,)).fetchone()
        if row is None:
            text = f"group number {number} was removed, and what it held may be gone"
            raise MessagesGone(text, hint=_OF_ITS_OWN)
        floor, group, queue = row
        if floor > after:
            raise MessagesGone(
                f"queue {queue!r}: messages up to {floor} were let go for group {group!r}, and "
                f"reading was to go on after {after}",
                hint=_OF_ITS_OWN,
            )


def first_since(
    connection: sqlite3.Connection, feed: ScanSource, of: tuple[int, ...], since_ms: int
) -> int | None:
    """Return the position of the first row put, closed or died at a time or later; None: none."""
    position, rows, owner = SOURCES[feed]
    when = {"messages": "m.put_at", "history": "d.ended", "dead": "x.died"}[feed]
    sql = (
        f"SELECT {position} FROM {rows} WHERE {owner} IN ({','.join('?' * len(of))}) "
        f"AND {position} IS NOT NULL AND {when}>=? ORDER BY {position} LIMIT 1"
    )
    found = connection.execute(sql, (*of, since_ms)).fetchone()
    return None if found is None else int(found[0])


def nth_after(
    connection: sqlite3.Connection, feed: ScanSource, of: tuple[int, ...], after: int, rows: int
) -> int | None:
    """Return the position of the row that is `rows` further in a sparse feed; None: not so many.

    For the history and dead letters, whose positions have gaps; of one owner or several.
    """
    position, _, owner = SOURCES[feed]
    table = {"messages": "msg m", "history": "delivery d", "dead": "dead x"}[feed]
    sql = (
        f"SELECT {position} FROM {table} WHERE {owner} IN ({','.join('?' * len(of))}) "
        f"AND {position}>? ORDER BY {position} LIMIT 1 OFFSET ?"
    )
    found = connection.execute(sql, (*of, after, rows - 1)).fetchone()
    return None if found is None else int(found[0])


def _numbers(connection: sqlite3.Connection, sql: str, *values: object) -> tuple[int, ...]:
    found = connection.execute(sql, values).fetchone() or (0,)
    return tuple(value if isinstance(value, int) else 0 for value in found)


def _deleted(connection: sqlite3.Connection, feed: ScanSource) -> dict[int, int]:
    rows = connection.execute(META_RANGE, (f"deleted:{feed}:", f"deleted:{feed};"))
    return {int(key.rpartition(":")[2]): value for key, value in rows}


def _meta(connection: sqlite3.Connection, key: str) -> int:
    return _numbers(connection, "SELECT value FROM meta WHERE key=?", key)[0]


def store_key(connection: sqlite3.Connection) -> bytes:
    """Return the key by which the ids of the file are made. Raises StoreCorrupt."""
    found = connection.execute("SELECT value FROM meta WHERE key='store_key'").fetchone()
    if found is None or not isinstance(found[0], bytes):
        raise StoreCorrupt("the store key is missing")
    return found[0]
