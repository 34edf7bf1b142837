"""Reopen the entries of a job's journal when the job or one of its children is redriven."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import msgspec

from embedq.storage.database import Connection
from embedq.storage.dialect import EMPTY_BLOB, lookup
from embedq.storage.ops.workflows import NO_OUTCOME
from embedq.storage.read import jobs as job_queries, journal, reopening
from embedq.storage.read.workflows import NOT_TIMEOUT_SLEEP
from embedq.storage.rows import DeadRow
from embedq.storage.workflow_tracker import set_state

_REPEAT: Final = (
    "UPDATE job_wait SET state='repeat',deadline=NULL,winner=NULL,end_order=NULL,abandoned=0,"
    "turn=CASE WHEN turn IS NOT NULL THEN 0 END WHERE id=?"
)
_DELETE: Final = "DELETE FROM job_wait WHERE id=?"
#: The asyncio timeout around a reopened wait starts again, like the wait's own timeout.
_RESTART_TIMEOUTS: Final = f"DELETE FROM job_wait WHERE seq=? AND NOT ({NOT_TIMEOUT_SLEEP})"
_NAMED: Final = "WHERE seq=:seq AND name=:name"
#: A repeated step keeps its turn in a discarded error with the number of a result, which is 0.
_KEEP_TURN: Final = f"""
INSERT INTO job_step_error(seq,name,number,state,attempts,first_failed,due,crc,result,turn)
SELECT seq,name,0,'discarded',0,0,0,0,{EMPTY_BLOB},turn FROM job_step {_NAMED}
ON CONFLICT(seq,name,number) DO UPDATE SET turn=excluded.turn
"""
_UNCOUNT_STEP: Final = f"""
UPDATE job_wait SET steps=steps-1 WHERE seq=:seq
AND steps>(SELECT count(*) FROM job_step WHERE seq=:seq AND +id<(SELECT id FROM job_step {_NAMED}))
"""


def redrive_parents(db: Connection, old: int, new: int, *, by_operator: bool) -> None:
    """Update the parents of the dead letter `old`, which is now the message `new`.

    A redrive `by_operator` also reopens the wait of a failed parent that has not continued since.
    """
    reopened: set[int] = set()
    for wait, parent, state, position in db.execute(
        "SELECT w.id,w.seq,w.state,c.position FROM job_child c "
        f"{lookup('job_wait w', 'w.id=c.wait')} WHERE c.seq=? AND c.state='failed'",
        (old,),
    ).fetchall():
        if not (
            state in {"open", "repeat"} or wait in reopened or reopening.reopens(db, parent, wait)
        ):
            # A parent that has continued past the failure must see it again when it is resumed.
            is_failed = job_queries.failed_group(db, parent) is not None
            if not (by_operator and is_failed and reopening.can_reopen(db, parent, wait)):
                continue
            db.execute(_REPEAT, (wait,))
            db.execute(_RESTART_TIMEOUTS, (parent,))
            reopened.add(wait)
        db.execute(
            f"UPDATE job_child SET {NO_OUTCOME} WHERE wait=? AND position=?", (wait, position)
        )
        db.execute("UPDATE job_wait SET failed=failed-1 WHERE id=?", (wait,))
    db.execute("UPDATE job_child SET seq=? WHERE seq=?", (new, old))


def repeat_steps(db: Connection, seq: int, names: Collection[str]) -> None:
    """Delete the results of the finished steps among `names`, so that they run again."""
    if not names:
        return
    repeated = [name for name in reopening.finished_steps(db, seq) if name in names]
    for name in repeated:
        values = {"seq": seq, "name": name}
        db.execute(_KEEP_TURN, values)
        db.execute(_UNCOUNT_STEP, values)
        db.execute(f"DELETE FROM job_step_error {_NAMED} AND state='retrying'", values)
        db.execute(f"DELETE FROM job_step {_NAMED}", values)
    if repeated:
        _save_reopened(db, seq, journal.get_state(db, seq).code, repeated)


def _save_reopened(db: Connection, seq: int, code: journal.StoredCode, names: list[str]) -> None:
    code = msgspec.structs.replace(code, reopened=[*dict.fromkeys(code.reopened + names)])
    set_state(db, seq, "code", msgspec.json.encode(code))


def redrive_journal(
    db: Connection, letter: DeadRow, seq: int, names: Collection[str], *, accepts_changes: bool
) -> None:
    """Update the journal of a dead letter that is now the message `seq`.

    The failed waits and steps among `names` are reopened in addition to the cause of the failure.
    With `accepts_changes`, the journal no longer has the digests of the code that wrote it.
    """
    if not journal.has_entries(db, seq):
        if accepts_changes and journal.get_state(db, seq).code.is_journal_lost:
            set_state(db, seq, "code", None)
        # The job has nothing to compensate, so the redrive withdraws a pending cancellation.
        db.execute(
            "UPDATE job_state SET cleanup=NULL "
            "WHERE seq=? AND cleanup='requested' AND continuations=0",
            (seq,),
        )
        return
    waits, steps = reopening.plan(db, seq, letter)
    if names:
        failures = reopening.failures(db, seq)
        waits = waits + [wait for wait in failures.waits if wait.name in names]
        steps = steps + [step for step in failures.steps if step[0] in names]
    for each in waits:
        db.execute(_REPEAT if each.kind == "gather" else _DELETE, (each.id,))
    if waits:
        db.execute(_RESTART_TIMEOUTS, (seq,))
    code = journal.get_state(db, seq).code
    if accepts_changes:
        code = msgspec.structs.replace(code, python="", functions=[], is_accepted=True)
    deleted = [each.name for each in waits if each.kind != "gather"]
    _save_reopened(db, seq, code, deleted + [name for name, _ in steps if name in names])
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
