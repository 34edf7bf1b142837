"""The operation on the records of supervised streams."""

from __future__ import annotations

import msgspec

from embedq.storage import statements as sql
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.read.streams import KEY_PREFIX, StreamRecord


class SaveStream(Op, msgspec.Struct):
    """Replace the record of a stream, or delete it if `record` is None."""

    name: str
    record: StreamRecord | None

    def execute(self, tx: Transaction) -> None:
        key = KEY_PREFIX + self.name
        if self.record is None:
            tx.execute(sql.META_DELETE, (key,))
        else:
            tx.execute(sql.META_SET_TEXT, (key, msgspec.json.encode(self.record).decode()))
