"""The query for the deliveries that sessions have left open."""

import sqlite3
from collections.abc import Container

from embedq.storage.rows import DeliveryRow
from embedq.storage.statements import DELIVERY_COLUMNS

#: Everything up to a group's floor is settled, so the scan can skip that part of the history.
_OPEN = (
    f"SELECT {DELIVERY_COLUMNS} FROM delivery "
    "WHERE seq > (SELECT min(floor) FROM consumer_group) AND ended IS NULL ORDER BY seq"
)


def open_deliveries_of(
    connection: sqlite3.Connection, sessions: Container[int]
) -> list[DeliveryRow]:
    """Return the open deliveries of these sessions in seq order. Scans the delivery table."""
    rows = map(DeliveryRow._make, connection.execute(_OPEN))
    return [row for row in rows if row.session in sessions]
