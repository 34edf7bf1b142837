"""Read the names in a job's journal, for a run whose code may not be the one that wrote it."""

from __future__ import annotations

import msgspec

from embedq.storage.database import Connection
from embedq.storage.read.journal import HANDLED
from embedq.storage.read.workflows import NOT_TIMEOUT_SLEEP


class Outline(msgspec.Struct, frozen=True):
    """The steps and waits of a journal, without their outcomes."""

    #: The name of the step that contains each entry, or None. It includes the unfinished entries.
    parents: dict[str, str | None] = {}
    #: The entries whose outcome the job can have acted on, oldest first for each kind.
    finished: list[str] = []
    #: The entries that the job reached last. Their order is unknown.
    latest: list[str] = []


def load(db: Connection, seq: int) -> Outline:
    """Return the outline of a job's journal."""
    query = "SELECT id,name,parent,finished FROM job_step WHERE seq=?"
    steps = sorted(db.execute(query, (seq,)).fetchall())
    waits = sorted(
        db.execute(
            "SELECT id,name,parent,started,coalesce(steps,0),kind<>'backoff' AND abandoned=0 "
            "AND state IN ('done','timeout') FROM job_wait WHERE seq=? AND name<>'' "
            f"AND {NOT_TIMEOUT_SLEEP}",
            (seq,),
        ).fetchall()
    )
    errors = db.execute(
        "SELECT name,parent,first_failed,state='handled' OR (state='final' AND due=?) "
        "FROM job_step_error WHERE seq=? AND state<>'discarded'",
        (HANDLED, seq),
    ).fetchall()
    # A backoff has the name of its step, whose own row follows it here.
    parents = {row[1]: row[2] for row in (*waits, *steps)} | {row[0]: row[1] for row in errors}
    finished = [row[1] for row in steps] + [row[1] for row in waits if row[-1]]
    finished += [row[0] for row in errors if row[-1]]
    is_wait_last = waits and (
        not steps or waits[-1][4] >= len(steps) or waits[-1][3] > steps[-1][3]
    )
    last = (waits if is_wait_last else steps)[-1:]
    since = last[0][3] if last else 0
    latest = [row[1] for row in last] + [row[0] for row in errors if row[2] >= since]
    return Outline(parents, finished, latest)
