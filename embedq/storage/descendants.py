"""Find and cancel the descendants of a job, including those below a child that has ended."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from embedq.storage.database import Connection
from embedq.storage.dialect import among_selected, either, exists, indexed_by, listed, lookup
from embedq.storage.read import jobs as job_queries

_CHILDREN: Final = (
    f"FROM job_wait w {lookup('job_child c', 'c.wait=w.id')} WHERE w.seq=:seq AND c.owned"
)
#: A child that has failed may have been redriven since.
_UNFINISHED: Final = (
    f"{_CHILDREN} AND (c.state IS NULL OR "
    f"(c.state IN ('failed','adopted') AND {exists('msg WHERE seq=c.seq')}))"
)
_OTHER_WAIT: Final = lookup("job_wait other", "other.id=o.wait")
_HAS_GATHER: Final = exists("job_wait WHERE seq=c.seq AND kind='gather'")
#: A child that another job also waits for continues. PostgreSQL refuses to insert a child twice.
_CANCEL: Final = f"""
INSERT INTO job_cancellation(seq,cleanup) SELECT c.seq,:cleanup {_UNFINISHED}
AND NOT {exists(f"job_child o {_OTHER_WAIT} WHERE o.seq=c.seq AND other.state='open'")}
{either("", "GROUP BY c.seq")}
ON CONFLICT(seq) DO UPDATE SET cleanup=job_cancellation.cleanup AND excluded.cleanup
"""
#: The jobs that still wait for such a child become its owners, so the last of them cancels it.
_TRANSFER: Final = f"""
UPDATE job_child {indexed_by("job_child_seq")} SET owned=TRUE
WHERE NOT owned AND {among_selected("seq", f"SELECT c.seq {_UNFINISHED}")}
AND (SELECT state FROM job_wait WHERE id=wait)='open'
"""


def _with_ended_descendants(db: Connection, seq: int) -> Iterator[int]:
    """Yield a job, and the jobs with children that it reaches through ended jobs only."""
    query = f"SELECT DISTINCT c.seq {_CHILDREN} AND c.state IS NOT NULL AND {_HAS_GATHER}"
    seen, remaining = {seq}, [seq]
    while remaining:
        yield (parent := remaining.pop())
        for (child,) in db.execute(query, {"seq": parent}).fetchall():
            if child not in seen and not job_queries.is_pending(db, child):
                seen.add(child)
                remaining.append(child)


def cancel(db: Connection, seq: int, *, cleanup: bool) -> bool:
    """List the nearest unfinished descendants for cancellation. Return whether there are any."""
    count = 0
    for parent in _with_ended_descendants(db, seq):
        values = {"seq": parent, "cleanup": cleanup}
        db.execute(
            "UPDATE job_wait SET state='cancelled' "
            "WHERE seq=:seq AND kind='gather' AND state IN ('open','repeat')",
            values,
        )
        count += db.execute(_CANCEL, values).rowcount
        db.execute(_TRANSFER, values)
    return count > 0


def unfinished(db: Connection, seq: int) -> list[int]:
    """Return the nearest unfinished descendants of a job."""
    return [
        child
        for parent in _with_ended_descendants(db, seq)
        for (child,) in db.execute(f"SELECT c.seq {_UNFINISHED}", {"seq": parent}).fetchall()
    ]


def adopt(db: Connection, seq: int, children: list[int]) -> None:
    """Make jobs whose gather is deleted children of the job `seq`, in a wait without a name."""
    if children:
        db.execute(
            "INSERT INTO job_wait(seq,name,kind,state,started,total) "
            "VALUES (?,'','gather','cancelled',0,0) ON CONFLICT DO NOTHING",
            (seq,),
        )
        db.execute(
            "INSERT INTO job_child(wait,position,seq,state) "
            f"SELECT w.id,j.value,j.value,'adopted' FROM job_wait w CROSS JOIN {listed()} "
            "WHERE w.seq=? AND w.name='' ON CONFLICT DO NOTHING",
            (str(children), seq),
        )


def pass_to_parents(db: Connection, seqs: list[int]) -> None:
    """Give the unfinished descendants of jobs that are about to be deleted to their parents."""
    for seq, parent in db.execute(
        f"SELECT c.seq,w.seq FROM {listed()} {lookup('job_child c', 'c.seq=j.value')} "
        f"{lookup('job_wait w', 'w.id=c.wait')} WHERE c.owned AND {_HAS_GATHER}",
        (str(seqs),),
    ).fetchall():
        adopt(db, parent, unfinished(db, seq))
