"""Operations on the start marker of a job with `at_most_once`."""

from __future__ import annotations

import msgspec

from embedq.storage import job_state_keys
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.read import journal
from embedq.storage.workflow_tracker import set_state


class SaveStartMarker(Op, msgspec.Struct):
    """Store the start marker of a run, unless the job has one.

    Result: `may_start`, which is False if the marker belongs to another run.
    """

    seq: int
    run_id: int
    may_start: bool = False

    def execute(self, tx: Transaction) -> None:
        notes = journal.get_state(tx.connection, self.seq).attempts
        owner = notes.setdefault(job_state_keys.start_marker(self.seq), self.run_id)
        self.may_start = owner == self.run_id
        set_state(tx.connection, self.seq, "attempts", msgspec.json.encode(notes))


class DeleteStartMarker(Op, msgspec.Struct):
    """Allow the next run of a job. With `run_id`, the marker of another run remains."""

    seq: int
    run_id: int | None = None

    def execute(self, tx: Transaction) -> None:
        notes = journal.get_state(tx.connection, self.seq).attempts
        owner = notes.pop(job_state_keys.start_marker(self.seq), None)
        if self.run_id in {None, owner}:
            set_state(tx.connection, self.seq, "attempts", msgspec.json.encode(notes))
