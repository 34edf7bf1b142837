"""Deletion of rows that a reader has selected, so that the commit itself searches nothing."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from embedq.storage.database import Connection
from embedq.storage.dialect import RATE_USAGE_KEY, lookup
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.read.limits import QUOTA_GROUP


class RowFilter(NamedTuple):
    """Selects rows of a table.

    `source` follows FROM and has one parameter. `columns` are the table's key, and any value that
    must be unchanged when the row is deleted. A plus sign disables the index of that value.
    """

    table: str
    columns: Sequence[str]
    source: str

    def select(self, db: Connection, value: object, limit: int) -> list[tuple[object, ...]]:
        """Return the `columns` of up to `limit` rows."""
        query = f"SELECT {','.join(self.columns)} FROM {self.source} LIMIT ?"
        return db.execute(query, (value, limit)).fetchall()


_USAGE: Final = ("rate_usage", RATE_USAGE_KEY.split(",", 2))
#: The parameter of these filters is the current time.
EXPIRED_ROWS: Final = (
    RowFilter("dedup", ["queue", "key", "+expires"], "dedup WHERE expires<=? ORDER BY expires"),
    RowFilter(*_USAGE, f"consumer_group g {lookup('rate_usage', 'grp=g.id AND expires<=?')}"),
    RowFilter(*_USAGE, f"rate_usage WHERE grp={QUOTA_GROUP} AND expires<=?"),
    RowFilter("sink", ["queue", "name", "expires"], "sink WHERE expires<=?"),
)
#: The parameter of these filters is the id of a queue.
QUEUE_ROWS: Final = (
    RowFilter("sink", ["queue", "name"], "sink WHERE queue=?"),
    RowFilter("stage", ["id", "queue"], "stage WHERE queue=?"),
    RowFilter(
        "expired_job", ["seq"], "expired_job WHERE queue=(SELECT name FROM queue WHERE id=?)"
    ),
)
QUEUE_KEYS: Final = RowFilter("dedup", ["queue", "key"], "dedup WHERE queue=?")
QUEUE_JOB_HISTORY: Final = RowFilter(
    "job_history", ["step", "start", "queue", "name"], "job_history WHERE queue=?"
)
GROUP_USAGE: Final = RowFilter(*_USAGE, "rate_usage WHERE grp=?")
SINK_CHUNKS: Final = RowFilter("stage", ["sink", "token", "number"], "stage WHERE sink=?")


class DeleteRows(Op, msgspec.Struct):
    """Delete the rows that `RowFilter.select` has returned, unless they have changed since."""

    filter: RowFilter
    rows: Sequence[tuple[object, ...]]

    def execute(self, tx: Transaction) -> None:
        condition = " AND ".join(f"{column}=?" for column in self.filter.columns)
        tx.connection.executemany(f"DELETE FROM {self.filter.table} WHERE {condition}", self.rows)
