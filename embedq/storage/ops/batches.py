"""The operation that makes the calls of a batch the children of its gather."""

from __future__ import annotations

import msgspec

from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.messages import PutRows
from embedq.storage.ops.workflows import CheckWaits, LinkChildren, OpenWait
from embedq.storage.read.batches import BATCH_WAIT
from embedq.storage.workflow_tracker import set_state


class OpenBatch(Op, msgspec.Struct):
    """Open the gather of the message that `batch` has stored earlier in the commit.

    `calls` pairs the puts of its children with the positions of their rows.
    """

    batch: PutRows
    calls: list[tuple[PutRows, list[int]]]
    pages: int = 2

    def execute(self, tx: Transaction) -> None:
        (seq,) = self.batch.seqs
        now = self.batch.put_at
        total = sum(len(positions) for _, positions in self.calls)
        queues = [self.batch.queue, *(put.queue for put, _ in self.calls)]
        opened = OpenWait(seq, BATCH_WAIT, "gather", now, None, total, "", queues)
        link = LinkChildren(opened, self.calls)
        for op in (opened, link, CheckWaits([opened])):
            op.execute(tx)
        set_state(tx.connection, seq, "started", now)
        self.pages = link.pages
