"""Queries for the reasons why one job is waiting. Each uses an index."""

from __future__ import annotations

from typing import NamedTuple

from embedq.storage import statements as sql
from embedq.storage.database import Connection
from embedq.storage.dialect import JOB_NAME, among, lookup
from embedq.storage.read.jobs import JOB_GROUP, NEWER
from embedq.storage.read.scan import DEBOUNCED


class WaitingMessage(NamedTuple):
    """A job's message and its consumer group, whose id is 0 if it does not exist."""

    queue: int
    paused: int
    ordering_key: str | None
    group: int
    floor: int
    limits: str | None


def waiting_message(db: Connection, seq: int) -> WaitingMessage | None:
    """Return a job's message, or None if it has been deleted."""
    row = db.execute(
        "SELECT m.queue,q.paused,m.okey,coalesce(g.id,0),coalesce(g.floor,0),g.limits "
        f"FROM msg m {lookup('queue q', 'q.id=m.queue')} LEFT JOIN consumer_group g "
        f"ON g.queue=m.queue AND g.name='{JOB_GROUP}' WHERE m.seq=?",
        (seq,),
    ).fetchone()
    return None if row is None else WaitingMessage(*row)


def first_of_key(db: Connection, message: WaitingMessage) -> int | None:
    """Return the first unsettled message with the same ordering key."""
    values = (message.queue, message.ordering_key, message.floor, message.group)
    row = db.execute(sql.LOAD_KEY, values).fetchone()
    return None if row is None else int(row[0])


def unfinished_children(db: Connection, wait: int, limit: int) -> list[int]:
    """Return unfinished children of a gather, starting with the last, which usually runs last."""
    query = "SELECT seq FROM job_child WHERE wait=? AND state IS NULL ORDER BY position DESC"
    return [seq for (seq,) in db.execute(f"{query} LIMIT ?", (wait, limit))]


def with_name(db: Connection, seq: int) -> tuple[int, str]:
    """Return the seq and the name of an unfinished job."""
    row = db.execute(f"SELECT {JOB_NAME} FROM msg m WHERE seq=?", (seq,)).fetchone()
    return seq, row[0] if row else ""


def window_full_until(db: Connection, group: int, window: str, count: int, now: int) -> int | None:
    """Return when a rate window will have fewer than `count` deliveries, or None if it has."""
    row = db.execute(
        "SELECT expires FROM (SELECT expires,sum(deliveries) OVER (ORDER BY expires DESC) AS n "
        'FROM rate_usage WHERE grp=? AND expires>? AND "window"=?) u WHERE n>=? '
        "ORDER BY expires DESC LIMIT 1",
        (group, now, window, count),
    ).fetchone()
    return None if row is None else int(row[0])


def with_exclusive_key(db: Connection, queue: int, seqs: list[int]) -> list[int]:
    """Return those running jobs whose unique key excludes or delays other calls.

    A key that is released at the start still delays the debounced calls that follow.
    """
    mark = db.execute("SELECT 1 FROM meta WHERE key=?", (f"{DEBOUNCED}{queue}",)).fetchone()
    query = f"SELECT seq,key,until_start FROM job_key WHERE {among('seq')}"
    return [
        seq
        for seq, key, until_start in db.execute(query, (str(seqs),)).fetchall()
        if mark is not None or not until_start or key.startswith(NEWER)
    ]
