"""Columnar range scans over messages, delivery history and dead letters.

Each statement aggregates thousands of rows into one: an integer column becomes a newline-separated
list, and a text column becomes one blob plus a list of lengths. This halves the cost of creating a
Python object per value, releases the GIL once, and can be sent over IPC unchanged.

Most columns are constant within a range. A column that is expected to be constant is checked with
min() and max() instead of being listed. Struct field names are part of the IPC protocol.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, Literal

import msgspec

from embedq.errors import MessagesGone, StoreCorrupt
from embedq.names import is_stream_queue
from embedq.policy import QueuePolicy
from embedq.storage import statements as sql
from embedq.storage.database import Connection
from embedq.storage.dialect import (
    JOB_NAME,
    NO_LIMIT,
    NOT_INDEXED,
    as_blob,
    as_hex,
    either,
    exists,
    joined,
    joined_blobs,
    json_list,
)
from embedq.storage.epochs import CLOSING_SHIFT, LAST_DEAD_ID, epoch_starts
from embedq.storage.read.jobs import JOB_GROUP
from embedq.storage.read.ranges import skip_unused
from embedq.storage.rows import ATTEMPT_MASK, EXCLUDED
from embedq.storage.statements import META_RANGE

ScanSource = Literal["messages", "history", "dead"]

#: The cache is bounded because clients can request any combination of columns.
_CACHED_STATEMENTS: Final = 256
_LINE: Final = "\n"

_IS_JOB: Final = "m.queue IN (SELECT id FROM queue WHERE is_job)"
#: A JSON list with the id, name, outcome and milliseconds of each step run of a delivery.
_STEP_RUN: Final = json_list(
    "r.id",
    "r.name",
    "CASE WHEN r.ended IS NULL THEN 'interrupted' WHEN r.failed THEN 'failed' "
    "ELSE 'succeeded' END",
    "coalesce(r.ended, d.ended)-r.started",
)
_STEP_RUNS: Final = (
    f"SELECT {_STEP_RUN} FROM step_run r WHERE r.seq=d.seq AND r.grp=d.grp AND r.attempt=d.attempt"
)
#: When a job was last resumed before its first attempt ended, or NULL.
_RESUMED: Final = (
    "(SELECT r.ended FROM delivery r WHERE r.seq=d.seq AND r.grp=d.grp "
    f"AND r.attempt=(d.attempt & ~{ATTEMPT_MASK}) AND r.outcome IS NULL AND r.ended>r.started)"
)

#: Prefix of the meta key that has the time of a queue's first debounced call. Its id follows.
DEBOUNCED: Final = "debounced:"
#: No debounced call replaces a job that has a row in one of these tables.
JOURNAL_TABLES: Final = ("job_step", "job_step_error", "job_wait", "job_state")
#: The state of a call that a debounced call can still replace. An open delivery can be released.
REPLACEABLE: Final = "replaceable"
_MESSAGE_STATE: Final = f"""
CASE WHEN {exists("job_key k WHERE k.seq=m.seq")}
AND NOT {exists("delivery d WHERE d.seq=m.seq AND d.ended IS NOT NULL")}
AND NOT {exists(f"consumer_group g WHERE g.queue=m.queue AND name='{JOB_GROUP}' AND floor>=m.seq")}
AND NOT {sql.is_in(JOURNAL_TABLES, "m.seq")} THEN '{REPLACEABLE}' END"""

#: The position column, FROM clause and owner (queue or group) column of each source.
SOURCES: Final[dict[ScanSource, tuple[str, str, str]]] = {
    "messages": ("m.seq", f"msg m {NOT_INDEXED}", "m.queue"),
    "history": (
        "d.closed",
        "delivery d LEFT JOIN session s ON s.id=d.session LEFT JOIN msg m ON m.seq=d.seq",
        "d.grp",
    ),
    "dead": ("x.id", "dead x", "x.queue"),
}
#: Integer columns by public name.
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
        "attempt": f"(d.attempt&{ATTEMPT_MASK})",
        "started_at": "d.started",
        "ended_at": "d.ended",
        "outcome": "d.outcome",
        "crashes": "d.crashes",
        "put_at": "m.put_at",
        "due_at": f"coalesce(CASE WHEN {_IS_JOB} THEN {_RESUMED} END, m.due, m.put_at)",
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
#: Text and blob columns by public name.
TEXTS: Final[dict[ScanSource, dict[str, str]]] = {
    "messages": {"key": "m.okey", "headers": "m.headers", "body": "m.body"},
    "history": {
        "worker": "s.name",
        "error": "d.error",
        "job": f"CASE WHEN {_IS_JOB} THEN nullif({JOB_NAME}, '') END",
        # The tick in the headers replaces `due_at`, unless the job was resumed.
        "job_headers": f"CASE WHEN {_IS_JOB} AND {_RESUMED} IS NULL THEN m.headers END",
        "steps": f"CASE WHEN {_IS_JOB} THEN ({_STEP_RUNS}) END",
    },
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
#: The column that `ScanRequest.states` filters on.
STATES: Final[dict[ScanSource, str]] = {
    "messages": _MESSAGE_STATE,
    "history": "d.outcome",
    "dead": "x.reason",
}
#: Columns that are equal to the position and need no list of their own.
_POSITIONS: Final[dict[ScanSource, tuple[str, ...]]] = {
    "messages": ("seq",),
    "history": ("closed",),
    "dead": ("number",),
}


def list_names(
    feed: ScanSource, columns: tuple[str, ...], written: tuple[str, ...] | None = None
) -> tuple[str, ...]:
    """Return the names of a result's integer lists: position, integer columns, text lengths.

    `written` restricts the columns; None means all.
    """
    if written is not None:
        columns = tuple(name for name in columns if name in written)
    numbers = [name for name in columns if name in NUMBERS[feed]]
    texts = [name for name in columns if name in TEXTS[feed]]
    return ("position", *numbers, *texts)


def constant_columns(
    feed: ScanSource, columns: tuple[str, ...], written: tuple[str, ...] | None
) -> tuple[str, ...]:
    """Return the columns that are expected to be constant, in statement order."""
    if written is None:
        return ()
    listed = (*written, *_POSITIONS[feed])
    known = (*NUMBERS[feed], *TEXTS[feed])  # clients may send unknown names
    return tuple(name for name in columns if name in known and name not in listed)


@lru_cache(_CACHED_STATEMENTS)
def statement(
    feed: ScanSource,
    columns: tuple[str, ...],
    written: tuple[str, ...] | None,
    owners: int,
    states: int,
    *,
    blobs: bool,
) -> str:
    """Build a scan statement with the parameters: owners, after, through, states, row limit.

    It returns the row count, the last position, one list per entry of `list_names`, and the joined
    text columns. Then follow count, min and max for each of `constant_columns`; min and max are
    NULL for text.
    """
    slot, rows = _selected(feed, columns, owners, states)
    lists = [joined("p", _LINE)]
    texts = []
    for name in list_names(feed, columns, written)[1:]:
        number = f"CAST({slot[name]} AS BIGINT)"
        if name in TEXTS[feed]:
            number = f"length({as_blob(slot[name])})"
            texts.append(_join(slot[name], blobs=blobs))
        lists.append(joined(either(f"coalesce({number},'')", f"concat({number})"), _LINE))
    ends = [
        _aggregates(slot[name], feed, name) for name in constant_columns(feed, columns, written)
    ]
    return f"SELECT {', '.join(['count(*), max(p)', *lists, *texts, *ends])} FROM {rows}"


def _selected(
    feed: ScanSource, columns: tuple[str, ...], owners: int, states: int
) -> tuple[dict[str, str], str]:
    """Return the alias of each column, and the subquery for the rows of a scan."""
    position, rows, owner = SOURCES[feed]
    known = {**NUMBERS[feed], **TEXTS[feed]}
    names = [name for name in columns if name in known]
    slot = {name: f"c{number}" for number, name in enumerate(names)}
    inner = ", ".join([f"{position} AS p", *[f"{known[name]} AS {slot[name]}" for name in slot]])
    filtered = f" AND {STATES[feed]} IN ({','.join('?' * states)})" if states else ""
    if feed == "history":
        filtered += f" AND coalesce(d.outcome,0)<>{EXCLUDED:d}"
    return slot, (
        f"(SELECT {inner} FROM {rows} WHERE {owner} IN ({','.join('?' * owners)}) "
        f"AND {position}>? AND {position}<=?{filtered} ORDER BY {position} LIMIT ?) s"
    )


def _aggregates(column: str, feed: ScanSource, name: str) -> str:
    ends = f"min({column}), max({column})" if name in NUMBERS[feed] else "NULL, NULL"
    return f"count({column}), {ends}"


def _join(column: str, *, blobs: bool) -> str:
    if blobs:
        return joined_blobs(as_blob(column))
    return joined(as_hex(column), "")


#: The maximum size of a joined column. A larger result is retried with fewer rows.
PART_BYTES: Final = 32 << 20
#: SQLite's maximum size of a single row.
_ROW_BYTES: Final = 1_000_000_000
#: The maximum range of seqs that one statement scans.
_SPAN: Final = 200_000
_DATA_LOSS_HINT: Final = (
    "use a separate `group` for each query, or set failOnDataLoss=false to skip missing messages"
)


class ScanRequest(msgspec.Struct, frozen=True):
    """A request for up to about `rows` rows with a position in (after, through].

    Attributes:
        of: Queue ids, or one group id for the history.
        states: Outcome numbers, dead-letter reasons or `REPLACEABLE`; empty means all.
        varying: Columns to list without checking whether they are constant; None means all.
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
        """Return the request for the rest of the range."""
        return msgspec.structs.replace(self, after=part.reached, varying=part.written)


class ScanResult(msgspec.Struct, frozen=True):
    """The matching rows up to position `reached`, in order. It may be empty.

    Attributes:
        numbers: One line per row for each of `list_names`. An empty line is NULL.
        texts: The concatenated values of each text column. Their lengths are in `numbers`.
        written: The columns that have a list; None means all.
        same: The constant value of each other column, except those equal to the position.
        deleted: See `ScanInfo`.
    """

    reached: int
    rows: int
    numbers: dict[str, bytes]
    texts: dict[str, bytes]
    written: tuple[str, ...] | None = None
    same: dict[str, int | None] = {}
    deleted: dict[int, int] = {}


class Extent(msgspec.Struct, frozen=True):
    """The first and last (`head`) position of a source, both 0 if it is empty.

    No position above `ceiling` was ever assigned, so a higher offset belongs to another database.
    """

    first: int
    head: int
    ceiling: int


class GroupInfo(msgspec.Struct, frozen=True):
    """A group's queue id, name and floor. Messages up to the floor may have been deleted."""

    queue: int
    name: str
    floor: int


class ScanInfo(msgspec.Struct, frozen=True):
    """The metadata needed to plan a scan, from one snapshot.

    Attributes:
        queues: Queue names by id.
        retained: The ids of queues with retention.
        key: The store key, from which message ids are derived.
        deleted: The highest position deleted by retention, by queue id (messages) or group id
            (history).
        epochs: The id of each recent epoch and the position after which its rows begin, oldest
            first. See `embedq.storage.epochs`.
        debounced: The ids of the queues whose messages can be `REPLACEABLE`.
        retain_ms: The retention by queue id, if `debounced` is not empty.
    """

    queues: dict[int, str]
    retained: tuple[int, ...]
    groups: dict[int, GroupInfo]
    extent: Extent
    key: bytes
    deleted: dict[int, int] = {}
    epochs: tuple[tuple[int, int], ...] = ()
    debounced: tuple[int, ...] = ()
    retain_ms: dict[int, int | None] = {}


def read(
    connection: Connection, request: ScanRequest, part_bytes: int | None = None
) -> ScanResult:
    """Read the next part of a range. Repeat with `remaining_after` until `through` is reached.

    No joined column exceeds `part_bytes` (default PART_BYTES), unless a single row does.
    """
    rows = request.rows
    limit = part_bytes or PART_BYTES
    if not isinstance(connection, sqlite3.Connection):
        while rows > 1 and _largest_column(connection, request, rows) > limit:
            rows = max(rows // 8, 1)
        return _read(connection, request, rows)
    while True:
        size = limit if rows > 1 else _ROW_BYTES
        before = connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, size)
        try:
            return _read(connection, request, rows)
        except sqlite3.DataError as error:  # SQLITE_TOOBIG: large bodies
            if rows == 1 or error.sqlite_errorcode != sqlite3.SQLITE_TOOBIG:
                raise
            rows = max(rows // 8, 1)
        finally:
            connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, before)


def _largest_column(connection: Connection, request: ScanRequest, rows: int) -> int:
    """Return the size of the largest joined column, where the database cannot limit it."""
    texts = tuple(name for name in request.columns if name in TEXTS[request.feed])
    if not texts:
        return 0
    slot, selected = _selected(request.feed, texts, len(request.of), len(request.states))
    sizes = ",".join(f"coalesce(sum(octet_length({each})),0)" for each in slot.values())
    end, limit = _bounds(connection, request, rows)
    values = (*request.of, request.after, end, *request.states, limit)
    return int(max(connection.execute(f"SELECT {sizes} FROM {selected}", values).fetchone()))


def _bounds(connection: Connection, request: ScanRequest, rows: int) -> tuple[int, int]:
    """Return the last position and the row limit of the next statement."""
    # For the history, `_end` has already applied the row limit at a commit boundary.
    return _end(connection, request, rows), NO_LIMIT if request.feed == "history" else rows


def _read(connection: Connection, request: ScanRequest, rows: int) -> ScanResult:
    end, limit = _bounds(connection, request, rows)
    values = (*request.of, request.after, end, *request.states, limit)
    blobs = joins_blobs(connection)
    written = request.varying
    while True:
        form = (request.feed, request.columns, written, len(request.of), len(request.states))
        found = connection.execute(statement(*form, blobs=blobs), values).fetchone()
        same, varying = _split_constant(
            constant_columns(request.feed, request.columns, written), found
        )
        if not varying:
            break
        # These columns are not constant after all. List them from now on.
        written = (*(written or ()), *varying)
    count, last, *lists = found
    if count == limit:
        end = last
    names = list_names(request.feed, request.columns, written)
    numbers = {name: str(one or "").encode() for name, one in zip(names, lists, strict=False)}
    columns = iter(lists[len(names) :])
    texts = {
        name: b"" if name in same else _bytes(next(columns), blobs=blobs)
        for name in request.columns
        if name in TEXTS[request.feed]
    }
    return ScanResult(
        end, count, numbers, texts, written, same, _deleted(connection, request.feed)
    )


def _split_constant(
    names: Sequence[str], found: Sequence[object]
) -> tuple[dict[str, int | None], list[str]]:
    """Return the values of the constant columns and the names of the others.

    `found` ends with the count, min and max of each column in `names`.
    """
    rows, ends = found[0], found[len(found) - 3 * len(names) :]
    same: dict[str, int | None] = {}
    varying = []
    for slot, name in enumerate(names):
        filled, low, high = ends[3 * slot : 3 * slot + 3]
        if filled == 0:
            same[name] = None
        elif filled == rows and low == high and isinstance(low, int):
            same[name] = low
        else:
            varying.append(name)
    return same, varying


def _bytes(column: bytes | str | None, *, blobs: bool) -> bytes:
    if isinstance(column, str) and not blobs:
        return bytes.fromhex(column)
    return column if isinstance(column, bytes) else b""


def _end(connection: Connection, request: ScanRequest, rows: int) -> int:
    """Return the highest position that the next statement may scan."""
    if request.feed == "messages":
        # LIMIT alone does not bound the scan if few rows match.
        if request.through - request.after <= _SPAN:
            return request.through
        after = skip_unused(connection, request.after, request.through)
        return min(request.through, after + _SPAN)
    if request.feed == "dead":
        return request.through
    # Deliveries closed by one commit share a position and must not be split.
    sql = (
        "SELECT closed FROM delivery WHERE grp=? AND closed IS NOT NULL AND closed>? "
        "AND closed<=? ORDER BY closed LIMIT 1 OFFSET ?"
    )
    window = (*request.of, request.after, request.through, rows - 1)
    found = connection.execute(sql, window).fetchone()
    return request.through if found is None else int(found[0])


_joins_blobs_cache: list[bool] = []


def joins_blobs(connection: Connection) -> bool:
    """Return whether group_concat preserves NUL bytes. Old SQLite versions truncate there."""
    if not isinstance(connection, sqlite3.Connection):
        return True
    if not _joins_blobs_cache:
        sql = "SELECT length(CAST(group_concat(x'610062', '') AS BLOB))"
        _joins_blobs_cache.append(connection.execute(sql).fetchone()[0] == len(b"a\0b"))
    return _joins_blobs_cache[0]


def extent(connection: Connection, feed: ScanSource) -> Extent:
    """Return the extent of a source across all queues.

    Positions are assigned in commit order, so no row will ever be added below the head.
    """
    if feed == "dead":
        first, head = _numbers(connection, "SELECT min(id), max(id) FROM dead")
        (ceiling,) = _numbers(connection, LAST_DEAD_ID)
    elif feed == "history":
        ends = "SELECT min(closed), max(closed) FROM delivery WHERE grp=? AND closed IS NOT NULL"
        groups = connection.execute("SELECT id FROM consumer_group").fetchall()
        found = [_numbers(connection, ends, group[0]) for group in groups]
        known = [ends for ends in found if ends[-1]]
        first = min((ends[0] for ends in known), default=0)
        head = max((ends[-1] for ends in known), default=0)
        ceiling = (_meta(connection, "epoch") + 1) << CLOSING_SHIFT
    else:
        (first,) = _numbers(connection, "SELECT min(seq) FROM msg")
        (head,) = _numbers(connection, "SELECT max(seq) FROM msg")
        ceiling = _meta(connection, "seq_reserved")
    return Extent(first, head, max(head, ceiling))


def scan_info(connection: Connection, feed: ScanSource) -> ScanInfo:
    """Return the metadata needed to plan a scan. Raises StoreCorrupt."""
    queues = [row for row in connection.execute(sql.QUEUE_NAMES) if not is_stream_queue(row[1])]
    groups = connection.execute("SELECT id, queue, name, floor FROM consumer_group").fetchall()
    debounced = meta_by_id(connection, DEBOUNCED) if feed == "messages" else {}
    policies = connection.execute("SELECT id, policy FROM queue").fetchall() if debounced else []
    return ScanInfo(
        {number: name for number, name, _ in queues},
        tuple(number for number, _, retained in queues if retained),
        {number: GroupInfo(*values) for number, *values in groups},
        extent(connection, feed),
        store_key(connection),
        _deleted(connection, feed),
        tuple((start.id, getattr(start, feed)) for start in epoch_starts(connection)),
        tuple(debounced),
        {number: QueuePolicy.decode(policy).retain_ms for number, policy in policies},
    )


def check_offsets(connection: Connection, groups: Sequence[int], after: int) -> None:
    """Raise MessagesGone unless these groups still keep all messages after position `after`.

    Call this in the same snapshot as the scan.
    """
    sql = (
        "SELECT g.floor, g.name, q.name FROM consumer_group g JOIN queue q ON q.id=g.queue "
        "WHERE g.id=?"
    )
    for number in groups:
        row = connection.execute(sql, (number,)).fetchone()
        if row is None:
            text = f"group id {number} was removed, so its unread messages may have been deleted"
            raise MessagesGone(text, hint=_DATA_LOSS_HINT)
        floor, group, queue = row
        if floor > after:
            raise MessagesGone(
                f"queue {queue!r}: cannot read after seq {after}: group {group!r} is already at "
                f"offset {floor}, and earlier messages may have been deleted",
                hint=_DATA_LOSS_HINT,
            )


def first_since(
    connection: Connection, feed: ScanSource, of: tuple[int, ...], since_ms: int
) -> int | None:
    """Return the position of the first row whose time is at least `since_ms`, or None."""
    position, rows, owner = SOURCES[feed]
    when = {"messages": "m.put_at", "history": "d.ended", "dead": "x.died"}[feed]
    sql = (
        f"SELECT {position} FROM {rows} WHERE {owner} IN ({','.join('?' * len(of))}) "
        f"AND {position} IS NOT NULL AND {when}>=? ORDER BY {position} LIMIT 1"
    )
    found = connection.execute(sql, (*of, since_ms)).fetchone()
    return None if found is None else int(found[0])


def nth_after(
    connection: Connection, feed: ScanSource, of: tuple[int, ...], after: int, rows: int
) -> int | None:
    """Return the position of the `rows`-th row after `after`, or None if there are fewer."""
    position, _, owner = SOURCES[feed]
    table = {"messages": "msg m", "history": "delivery d", "dead": "dead x"}[feed]
    sql = (
        f"SELECT {position} FROM {table} WHERE {owner} IN ({','.join('?' * len(of))}) "
        f"AND {position}>? ORDER BY {position} LIMIT 1 OFFSET ?"
    )
    found = connection.execute(sql, (*of, after, rows - 1)).fetchone()
    return None if found is None else int(found[0])


def _numbers(connection: Connection, sql: str, *values: object) -> tuple[int, ...]:
    found = connection.execute(sql, values).fetchone() or (0,)
    return tuple(value if isinstance(value, int) else 0 for value in found)


def _deleted(connection: Connection, feed: ScanSource) -> dict[int, int]:
    return meta_by_id(connection, f"deleted:{feed}:")


def meta_by_id(connection: Connection, prefix: str) -> dict[int, int]:
    """Return the values of the `meta` keys that consist of a prefix and an id."""
    rows = connection.execute(META_RANGE, (prefix, f"{prefix[:-1]};"))
    return {int(key.rpartition(":")[2]): value for key, value in rows}


def _meta(connection: Connection, key: str) -> int:
    return _numbers(connection, "SELECT value FROM meta WHERE key=?", key)[0]


def store_key(connection: Connection) -> bytes:
    """Return the key from which message ids are derived. Raises StoreCorrupt."""
    found = connection.execute(sql.STORE_KEY).fetchone()
    if found is None or not isinstance(found[0], bytes):
        raise StoreCorrupt("the store key is missing")
    return found[0]
