"""Queries for the deliveries that earlier hosts left open."""

import sqlite3
from collections.abc import Iterable

from embedq.storage.read.ranges import Range
from embedq.storage.rows import DeliveryRow
from embedq.storage.statements import DELIVERY_COLUMNS

_OPEN = (
    f"SELECT {DELIVERY_COLUMNS} FROM delivery "
    "WHERE seq>? AND seq<=? AND ended IS NULL AND epoch<? ORDER BY seq"
)


def open_before(db: sqlite3.Connection, spans: Iterable[Range], epoch: int) -> list[DeliveryRow]:
    """Return the open deliveries from before `epoch`. Scans all deliveries in `spans`."""
    return [DeliveryRow._make(row) for span in spans for row in db.execute(_OPEN, (*span, epoch))]


def resumable_sessions(db: sqlite3.Connection, ids: Iterable[int]) -> dict[int, bytes]:
    """Return the tokens of those of the sessions that have one, by id."""
    query = (
        "SELECT id,token FROM session "
        "WHERE id IN (SELECT value FROM json_each(?)) AND typeof(token)='blob'"
    )
    return dict(db.execute(query, (str(list(ids)),)))
