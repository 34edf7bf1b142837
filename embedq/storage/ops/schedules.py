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
    "name,last_tick,next_tick,last_run,last_seq,paused,dynamic,removed,last_state,definition,"
    "pauses",
)
_ADD_RUN = replace("schedule_job", "seq", "seq,schedule,enqueued")
_KEEP_LAST_RUN = (
    "INSERT INTO schedule_job(seq,schedule,enqueued) SELECT last_seq,name,last_run FROM schedule "
    f"WHERE name=? AND {job_queries.LAST_RUN_IS_PENDING} ON CONFLICT DO NOTHING"
)


def add_run(tx: Transaction, name: str, seq: int, now: int) -> None:
    """Record that the job `seq` is a run of a schedule, without making it the latest one."""
    tx.execute(_ADD_RUN, (seq, name, now))


class SaveSchedule(Op, msgspec.Struct):
    """Create or replace a schedule.

    If `enqueued` is set, the message that this earlier operation stored becomes its latest run.
    """

    record: job_queries.ScheduleRecord
    enqueued: PutRows | None = None

    def execute(self, tx: Transaction) -> None:
        record = self.record
        if self.enqueued is not None:
            tx.execute(_KEEP_LAST_RUN, (record.name,))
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
                msgspec.json.encode(record.pauses) if record.pauses else None,
            ),
        )


class DeleteSchedule(Op, msgspec.Struct):
    """Delete a schedule. Its unfinished runs remain recorded."""

    name: str

    def execute(self, tx: Transaction) -> None:
        tx.execute(_KEEP_LAST_RUN, (self.name,))  # the schedule may be set again
        tx.execute("DELETE FROM schedule WHERE name=?", (self.name,))
