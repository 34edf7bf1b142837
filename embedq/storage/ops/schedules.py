"""Operations on schedules."""

from __future__ import annotations

import msgspec

from embedq.storage.dialect import replace
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.messages import PutRows
from embedq.storage.read import jobs as job_queries

_SAVE = replace(
    "schedule",
    "name",
    "name,last_tick,next_tick,last_run,last_seq,paused,dynamic,removed,last_state,definition",
)


class SaveSchedule(Op, msgspec.Struct):
    """Create or replace a schedule.

    If `enqueued` is set, the message that this earlier operation stored becomes its latest run.
    """

    record: job_queries.ScheduleRecord
    enqueued: PutRows | None = None

    def execute(self, tx: Transaction) -> None:
        record = self.record
        if self.enqueued is not None:
            record.last_run, record.last_seq = self.enqueued.put_at, self.enqueued.seqs[0]
            record.last_state = None
        tx.execute(
            _SAVE,
            (
                record.name,
                record.last_tick,
                record.next_tick,
                record.last_run,
                record.last_seq,
                record.paused,
                record.dynamic,
                record.removed,
                record.last_state,
                msgspec.msgpack.encode(record.definition),
            ),
        )


class DeleteSchedule(Op, msgspec.Struct):
    """Delete a schedule."""

    name: str

    def execute(self, tx: Transaction) -> None:
        tx.execute("DELETE FROM schedule WHERE name=?", (self.name,))
