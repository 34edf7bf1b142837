"""Queries for the deliveries that have not ended."""

import re
from collections.abc import Iterable

from embedq.storage.database import Connection
from embedq.storage.dialect import among, has_type
from embedq.storage.read.ranges import Range
from embedq.storage.rows import DeliveryRow
from embedq.storage.statements import DELIVERY_COLUMNS, META_RANGE, UNREPORTED

_OPEN = (
    f"SELECT {DELIVERY_COLUMNS} FROM delivery "
    "WHERE seq>? AND seq<=? AND ended IS NULL AND epoch<? ORDER BY seq"
)
_ENDED = (
    "SELECT count(*),count(ended) FROM "
    "(SELECT ended FROM delivery WHERE seq>? AND seq<=? ORDER BY seq LIMIT ?) d"
)
_NEWEST = (
    "SELECT count(*),min(seq),max(CASE WHEN ended IS NULL THEN seq END) FROM "
    "(SELECT seq,ended FROM delivery WHERE seq<=? ORDER BY seq DESC LIMIT ?) d"
)
#: Open deliveries have no index, and a queue with `retain` can have millions of ended ones.
_ROWS_CHECKED = 10_000


def may_have_open(db: Connection, after: int, upto: int) -> bool:
    """Return False only if no message with a seq in (after, upto] has an open delivery."""
    rows, ended = db.execute(_ENDED, (after, upto, _ROWS_CHECKED)).fetchone()
    return bool(ended < rows or rows == _ROWS_CHECKED)


def last_possibly_open(db: Connection, upto: int) -> int:
    """Return a seq above which no message up to `upto` has an open delivery. It can be 0."""
    rows, lowest, last_open = db.execute(_NEWEST, (upto, _ROWS_CHECKED)).fetchone()
    return int(last_open or (lowest if rows == _ROWS_CHECKED else 0))


def open_before(db: Connection, spans: Iterable[Range], epoch: int) -> list[DeliveryRow]:
    """Return the open deliveries from before `epoch`. Scans all deliveries in `spans`."""
    return [DeliveryRow._make(row) for span in spans for row in db.execute(_OPEN, (*span, epoch))]


def resumable_sessions(db: Connection, ids: Iterable[int]) -> dict[int, bytes]:
    """Return the tokens of those of the sessions that have one, by id."""
    query = f"SELECT id,token FROM session WHERE {among('id')} AND {has_type('token', 'blob')}"
    return dict(db.execute(query, (str(list(ids)),)))


def unreported_attempts(db: Connection) -> list[tuple[int, int, int]]:
    """Return the group, seq and number of the interrupted attempts that await their events."""
    rows = db.execute(META_RANGE, (UNREPORTED, f"{UNREPORTED}~")).fetchall()
    matches = (re.fullmatch(rf"{UNREPORTED}(\d+):(\d+):(\d+)", str(key)) for key, _ in rows)
    return sorted((int(each[1]), int(each[2]), int(each[3])) for each in matches if each)
