"""Operations on what the status and the timeline of a workflow show, and no run replays."""

from __future__ import annotations

from typing import Final

import msgspec

from embedq.message import ErrorInfo
from embedq.storage.dialect import NO_LIMIT, among_selected
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.jobs import INTERRUPTED
from embedq.storage.read.timeline import STEP_FAILURES_MAX, StepFailure

_SAVE_START: Final = """
INSERT INTO job_state(seq,started)
SELECT seq,started FROM delivery WHERE seq=? AND grp=? AND ended IS NULL
ON CONFLICT(seq) DO UPDATE SET started=excluded.started WHERE job_state.started IS NULL
"""
_OUTCOME: Final = """
SELECT 1 FROM job_step WHERE seq=? AND name=?
UNION ALL SELECT 1 FROM job_step_failure WHERE seq=? AND name=? AND failed>? LIMIT 1
"""
_OLDER_FAILURES: Final = (
    f"SELECT id FROM job_step_failure WHERE seq=? ORDER BY +id DESC LIMIT {NO_LIMIT} OFFSET ?"
)


class SaveWorkflowStart(Op, msgspec.Struct):
    """Store the start of a job's current run as that of its workflow, unless it has one."""

    group: int
    seq: int

    def execute(self, tx: Transaction) -> None:
        tx.execute(_SAVE_START, (self.seq, self.group))


class SaveStepFailures(Op, msgspec.Struct):
    """Store the failures of steps in one attempt, and delete the oldest of the job.

    Repeating it stores no failure twice.
    """

    seq: int
    attempt: int
    failures: list[StepFailure]

    def execute(self, tx: Transaction) -> None:
        for each in self.failures:
            tx.execute(
                "INSERT INTO job_step_failure(seq,attempt,name,number,failed,error) "
                "VALUES (?,?,?,?,?,?) ON CONFLICT DO NOTHING",
                (self.seq, self.attempt, each.name, each.number, each.failed, each.error.encode()),
            )
        tx.execute(
            f"DELETE FROM job_step_failure WHERE {among_selected('id', _OLDER_FAILURES)}",
            (self.seq, STEP_FAILURES_MAX),
        )


class SaveInterruptedSteps(Op, msgspec.Struct):
    """Store that an attempt has ended during some steps, unless their worker stored an outcome."""

    seq: int
    attempt: int
    #: The start time of each step.
    steps: dict[str, int]
    now: int
    error: ErrorInfo

    def execute(self, tx: Transaction) -> None:
        failures = [
            StepFailure(name, INTERRUPTED, self.now, self.error)
            for name, started in self.steps.items()
            if not tx.execute(_OUTCOME, (self.seq, name, self.seq, name, started)).fetchone()
        ]
        SaveStepFailures(self.seq, self.attempt, failures).execute(tx)
