"""Queries that describe the deliveries whose handlers are running."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from typing import NamedTuple

from embedq.storage.read.jobs import JOB_GROUP, JOB_NAME


class OpenDelivery(NamedTuple):
    """An open delivery with its session, whose name is `worker`."""

    seq: int
    group: int
    attempt: int
    started: int
    session: int
    worker: str


def open_deliveries(
    db: sqlite3.Connection, leases: Sequence[tuple[int, int]]
) -> list[OpenDelivery]:
    """Return the open deliveries of some (seq, group) pairs, oldest first."""
    rows = db.execute(
        "SELECT d.seq,d.grp,d.attempt,d.started,ifnull(d.session,0),ifnull(s.name,'') "
        "FROM json_each(?) j CROSS JOIN delivery d "
        "ON d.seq=json_extract(j.value,'$[0]') AND d.grp=json_extract(j.value,'$[1]') "
        "LEFT JOIN session s ON s.id=d.session WHERE d.ended IS NULL ORDER BY d.started,d.seq",
        (json.dumps(leases),),
    )
    return list(map(OpenDelivery._make, rows))


def names_of(
    db: sqlite3.Connection, deliveries: Sequence[OpenDelivery]
) -> list[tuple[str, str | None] | None]:
    """Return the queue and the job name of each delivery, or None if its message is gone."""
    query = (
        f"SELECT q.name,CASE WHEN q.is_job AND g.name='{JOB_GROUP}' THEN {JOB_NAME} END "
        "FROM msg m CROSS JOIN queue q ON q.id=m.queue CROSS JOIN consumer_group g "
        "WHERE m.seq=? AND g.id=?"
    )
    return [db.execute(query, (each.seq, each.group)).fetchone() for each in deliveries]


def cancelled_calls(
    db: sqlite3.Connection, seqs: Sequence[int]
) -> list[tuple[int, str, str, int, int, str]]:
    """Return the seq, queue, name, attempt, start and worker of jobs cancelled while running."""
    query = (
        "SELECT seq,queue,name,attempts,started,worker FROM job "
        "WHERE seq=? AND state='cancelled' AND started IS NOT NULL AND worker IS NOT NULL"
    )
    return [row for seq in seqs for row in db.execute(query, (seq,))]
