"""The scan start of a queue: a seq up to which all of its messages have a due time or a priority.

The ready index finds those messages through indexes, and all others with a table scan. A message
never loses its due time, so an old value stays valid.
"""

from __future__ import annotations

from zlib import crc32

import msgspec

from embedq.storage import statements as sql
from embedq.storage.database import Connection
from embedq.storage.dialect import META_BLOB, as_blob, replace
from embedq.storage.ops.base import Op, Transaction


class SaveScanStarts(Op, msgspec.Struct):
    """Replace the scan starts of all queues, which are keyed by queue id."""

    starts: dict[int, int]

    def execute(self, tx: Transaction) -> None:
        data = msgspec.msgpack.encode(self.starts)
        value = crc32(data).to_bytes(4) + data
        tx.execute(replace("meta", "key", f"key,{META_BLOB}"), (sql.SCAN_STARTS, value))


def stored_scan_starts(db: Connection) -> dict[int, int]:
    """Return the saved values, or none if they are damaged: a wrong one hides messages."""
    query = f"SELECT {as_blob(META_BLOB)} FROM meta WHERE key=?"
    (value,) = db.execute(query, (sql.SCAN_STARTS,)).fetchone() or (None,)
    if value and value[4:] and value[:4] == crc32(value[4:]).to_bytes(4):
        return msgspec.msgpack.decode(value[4:], type=dict[int, int])
    return {}
