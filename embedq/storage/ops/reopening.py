"""Reopen the entries of a job's journal when the job or one of its children is redriven."""

from __future__ import annotations

from typing import Final

from embedq.storage.database import Connection
from embedq.storage.dialect import lookup
from embedq.storage.ops.workflows import NO_OUTCOME
from embedq.storage.read import journal, reopening
from embedq.storage.rows import DeadRow

_REPEAT: Final = (
    "UPDATE job_wait SET state='repeat',deadline=NULL,winner=NULL,end_order=NULL,abandoned=0,"
    "turn=CASE WHEN turn IS NOT NULL THEN 0 END WHERE id=?"
)
_DELETE: Final = "DELETE FROM job_wait WHERE id=?"


def redrive_workflow(db: Connection, letter: DeadRow, seq: int) -> None:
    """Update the parents and the journal of a dead letter that is now the message `seq`."""
    for wait, parent, state, position in db.execute(
        "SELECT w.id,w.seq,w.state,c.position FROM job_child c "
        f"{lookup('job_wait w', 'w.id=c.wait')} WHERE c.seq=? AND c.state='failed'",
        (letter.seq,),
    ).fetchall():
        # A parent that has continued past the failure must see it again when it is resumed.
        if state in {"open", "repeat"} or reopening.reopens(db, parent, wait):
            db.execute(
                f"UPDATE job_child SET {NO_OUTCOME} WHERE wait=? AND position=?",
                (wait, position),
            )
            db.execute("UPDATE job_wait SET failed=failed-1 WHERE id=?", (wait,))
    db.execute("UPDATE job_child SET seq=? WHERE seq=?", (seq, letter.seq))
    if not journal.has_entries(db, seq):
        return
    waits, steps = reopening.plan(db, seq, letter)
    for each in waits:
        db.execute(_REPEAT if each.kind == "gather" else _DELETE, (each.id,))
    for step in steps:
        db.execute(
            "UPDATE job_step_error SET state='discarded' WHERE seq=? AND name=? AND number=?",
            (seq, *step),
        )
    # The attempts of a discarded error count towards the `max_attempts` of the job.
    db.execute("UPDATE job_step_error SET attempts=0 WHERE seq=? AND state='discarded'", (seq,))
    db.execute("UPDATE job_state SET cause=NULL WHERE seq=?", (seq,))
    # A job that was stopped for the changing names of a gather can continue with another name.
    db.execute("UPDATE job_wait SET position=NULL WHERE seq=? AND kind='gather'", (seq,))
