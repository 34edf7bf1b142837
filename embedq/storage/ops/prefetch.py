"""The operation that limits prefetching where a later host cannot read progress tables."""

from __future__ import annotations

import msgspec

from embedq.storage import statements as sql
from embedq.storage.database import Cursor
from embedq.storage.ops.base import Op, Transaction


class WithholdLastAttempts(Op, msgspec.Struct):
    """Delete the open deliveries of `seqs` whose messages one more crash would dead-letter.

    `max_attempts` applies to messages without their own limit. A limit of 0 means unlimited.
    """

    group: int
    seqs: list[int]
    max_attempts: int
    max_crashes: int
    cursors: list[Cursor] = []

    def execute(self, tx: Transaction) -> None:
        self.cursors = [
            tx.execute(
                "DELETE FROM delivery WHERE grp=? AND ended IS NULL AND (attempt>=nullif(coalesce("
                "(SELECT max_attempts FROM msg WHERE msg.seq=delivery.seq),?),0) "
                f"OR crashes+1>=nullif(?,0)) AND seq IN ({sql.placeholders(size)}) RETURNING seq",
                [self.group, self.max_attempts, self.max_crashes, *self.seqs[at : at + size]],
            )
            for at, size in sql.split_rows(len(self.seqs))
        ]

    def withheld(self) -> set[int]:
        """Return their seqs. Call this once, after the commit, which saves a round trip."""
        return {seq for cursor in self.cursors for (seq,) in cursor}
