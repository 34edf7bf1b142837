"""Check the nested workflows of `workflow_host` in a database, without embedq's queries.

A root gathers two branches, waits for a signal and lets a second wait time out. A branch sleeps
and gathers three leaves, the last of which fails. A call's arguments are its path, like (7, 1, 2).
"""

from __future__ import annotations

import json
import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.postgres.readers import BEGIN_SNAPSHOT
from embedq.storage.rows import SUSPENDED
from embedq.support.database_url import is_postgres_url
from tests.reliability.harness.events import Event, Result

BRANCHES, LEAVES = 2, 3
#: What the host confirms for a root. The id of a `Result` is one of these, and `seqs` the root.
ENQUEUED, SIGNALLED, SUCCEEDED = range(3)

CallPath = tuple[int, ...]

_JOBS = f"""
SELECT seq,body,state,result FROM job
UNION ALL SELECT seq,body,'failed',NULL FROM dead
UNION ALL SELECT seq,body,CASE (SELECT due FROM delivery WHERE seq=m.seq ORDER BY attempt DESC
  LIMIT 1) WHEN {SUSPENDED} THEN 'suspended' ELSE 'pending' END,NULL
FROM msg m WHERE seq NOT IN (SELECT seq FROM job UNION SELECT seq FROM dead)
"""


class Wait(NamedTuple):
    name: str
    kind: str
    deadline: int | None


class StoredJob(NamedTuple):
    """A job. Its state is "pending" if it is neither suspended nor finished."""

    seq: int
    path: CallPath
    state: str
    result: object
    open_wait: Wait | None
    has_signal: bool

    @property
    def is_finished(self) -> bool:
        return self.state not in {"pending", "suspended"}

    @property
    def has_deadline(self) -> bool:
        return self.open_wait is not None and self.open_wait.deadline is not None


def _snapshot(path: str | Path) -> sqlite3.Connection | PostgresConnection:
    if is_postgres_url(path):
        server = PostgresConnection(str(path))
        server.execute(BEGIN_SNAPSHOT)
        return server
    file = sqlite3.connect(f"file:{path}?mode=ro", uri=True)
    file.execute("BEGIN")
    return file


def read_jobs(path: str | Path) -> list[StoredJob]:
    """Return one snapshot of all jobs. The WAL is left for the next host to recover."""
    with closing(_snapshot(path)) as db:
        query = "SELECT seq,name,kind,deadline FROM job_wait WHERE state='open'"
        waits = {seq: Wait(*rest) for seq, *rest in db.execute(query)}
        signalled = {seq for (seq,) in db.execute("SELECT seq FROM job_signal")}
        return [
            StoredJob(
                seq,
                tuple(json.loads(body)["args"]),
                state,
                result and json.loads(result),
                waits.get(seq),
                seq in signalled,
            )
            for seq, body, state, result in db.execute(_JOBS)
        ]


def children_of(path: CallPath) -> list[CallPath]:
    return [(*path, n) for n in range((BRANCHES, LEAVES, 0)[len(path) - 1])]


def leaf_fails(path: CallPath) -> bool:
    return path[2:] == (LEAVES - 1,)


def expected_result(path: CallPath) -> object:
    """Return the result of a call, or None if it fails. The signal is the negated root number."""
    if len(path) == 3:
        return None if leaf_fails(path) else list(path)
    results = [expected_result(child) for child in children_of(path)]
    return results if len(path) == 2 else [results, -path[0], "timed out"]


def problems(jobs: list[StoredJob], events: Iterable[Event], *, drained: bool) -> list[str]:
    """Return what is wrong after a crash or, if `drained`, after a host has run all it can."""
    by_path = {job.path: job for job in jobs}
    counts = Counter(job.path for job in jobs)
    found = [f"call {path} is doubled" for path, count in counts.items() if count > 1]
    found += _lost(by_path, events)
    for job in jobs:
        children = [by_path.get(path) for path in children_of(job.path)]
        if reason := _why_never_resumed(job, children):
            found.append(f"job {job.path} is left waiting: {reason}")
        elif drained and not job.is_finished:
            found.append(f"job {job.path} is left waiting: it is {job.state} after the drain")
        elif job.is_finished and job.result != expected_result(job.path):
            found.append(f"job {job.path} is {job.state} with the result {job.result}")
        elif job.is_finished and not all(child and child.is_finished for child in children):
            found.append(f"job {job.path} has finished before its children")
    return found


def _why_never_resumed(job: StoredJob, children: list[StoredJob | None]) -> str | None:
    if job.state != "suspended" or job.has_deadline:
        return None
    if job.open_wait is None:
        return "its wait has ended"
    if job.open_wait.kind == "signal":
        return "its signal has arrived" if job.has_signal else None
    if None in children:
        return "a child was not stored"
    return "its children have ended" if all(child.is_finished for child in children) else None


def _lost(jobs: dict[CallPath, StoredJob], events: Iterable[Event]) -> Iterator[str]:
    for event in events:
        if not isinstance(event, Result):
            continue
        root = jobs.get(event.seqs)
        if root is None:
            yield f"job {event.seqs} is lost"
        elif event.id == SIGNALLED and not (root.has_signal or root.is_finished):
            yield f"the signal to job {event.seqs} is lost"
        elif event.id == SUCCEEDED and root.state != "succeeded":
            yield f"the result of job {event.seqs} is lost"
