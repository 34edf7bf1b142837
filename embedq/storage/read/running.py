"""Queries that describe the deliveries whose handlers are running."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from embedq.storage.database import Connection
from embedq.storage.dialect import JOB_NAME, among, lookup
from embedq.storage.read.jobs import JOB_GROUP


class OpenDelivery(NamedTuple):
    """An open delivery with its session, whose name is `worker`."""

    seq: int
    group: int
    attempt: int
    started: int
    session: int
    worker: str


def open_deliveries(db: Connection, leases: Sequence[tuple[int, int]]) -> list[OpenDelivery]:
    """Return the open deliveries of some (seq, group) pairs, oldest first."""
    rows = db.execute(
        "SELECT d.seq,d.grp,d.attempt,d.started,coalesce(d.session,0),coalesce(s.name,'') "
        f"FROM delivery d LEFT JOIN session s ON s.id=d.session WHERE {among('d.seq')} "
        "AND d.ended IS NULL ORDER BY d.started,d.seq",
        (str([seq for seq, _ in leases]),),
    )
    wanted = {(seq, group) for seq, group in leases}
    return [OpenDelivery._make(row) for row in rows if row[:2] in wanted]


def names_of(
    db: Connection, deliveries: Sequence[OpenDelivery]
) -> list[tuple[str, str | None] | None]:
    """Return the queue and the job name of each delivery, or None if its message is gone."""
    query = (
        f"SELECT q.name,CASE WHEN q.is_job AND g.name='{JOB_GROUP}' THEN {JOB_NAME} END "
        f"FROM msg m {lookup('queue q', 'q.id=m.queue')} CROSS JOIN consumer_group g "
        "WHERE m.seq=? AND g.id=?"
    )
    return [db.execute(query, (each.seq, each.group)).fetchone() for each in deliveries]


def cancelled_calls(
    db: Connection, seqs: Sequence[int]
) -> list[tuple[int, str, str, int, int, str]]:
    """Return the seq, queue, name, attempt, start and worker of jobs cancelled while running."""
    query = (
        "SELECT seq,queue,name,attempts,started,worker FROM job "
        "WHERE seq=? AND state='cancelled' AND started IS NOT NULL AND worker IS NOT NULL"
    )
    return [row for seq in seqs for row in db.execute(query, (seq,))]
