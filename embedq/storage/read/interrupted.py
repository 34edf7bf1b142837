"""Temporary views that show the deliveries of exited processes as a host will settle them."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any, Final, Literal, NamedTuple
from zlib import crc32

from embedq.envelope.ids import SEQ_MAX
from embedq.envelope.lifecycle import Outcome
from embedq.message import ErrorInfo
from embedq.storage.database import Cursor
from embedq.storage.read.open_deliveries import may_have_open


class SavedResult(NamedTuple):
    """The result of a job that has succeeded, which is not in the database yet."""

    name: str
    result: bytes
    started: int
    finished: int
    expires: int


#: The state of a delivery that has started.
Started = Literal["interrupted", "acked"] | SavedResult
#: The state of all open deliveries of a session, or of those that started, by fencing token.
SessionProgress = Literal["running", "interrupted"] | Mapping[int, Started]

INTERRUPTED: Final = ErrorInfo(
    "Interrupted",
    "no host is running, and no local process holds this attempt; the next process that opens the "
    "database records its outcome",
)
_STATE: Final = (
    "CASE WHEN ended IS NULL THEN "
    "delivery_state((SELECT token FROM main.session WHERE id=d.session),counter) END"
)
_VIEW: Final = f"""
CREATE TEMP VIEW delivery AS SELECT seq,grp,attempt,epoch,counter,crashes,session,started,
  CASE WHEN {_STATE} IN ('interrupted','acked') THEN started ELSE ended END AS ended,
  CASE {_STATE} WHEN 'interrupted' THEN {Outcome.CRASHED:d}
    WHEN 'acked' THEN {Outcome.ACKED:d} ELSE outcome END AS outcome,
  due, closed,
  CASE {_STATE} WHEN 'interrupted' THEN x'{INTERRUPTED.encode().hex()}' ELSE error END AS error
FROM main.delivery d WHERE {_STATE} IS NOT 'unstarted'
"""  # only constants are interpolated
_OPEN: Final = (
    "SELECT s.token,d.counter,d.seq,d.attempt,s.name FROM main.delivery d "
    "CROSS JOIN main.session s ON s.id=d.session WHERE d.ended IS NULL"
)
_ADD_RESULT: Final = """
INSERT INTO saved_job (name,result,started,finished,expires,crc,attempts,
  seq,state,queue,enqueued,priority,headers,body)
SELECT ?,?,?,?,?,?,?,m.seq,'succeeded',q.name,m.put_at,m.priority,m.headers,m.body
FROM main.msg m JOIN main.queue q ON q.id=m.queue WHERE m.seq=?
"""
_JOB_VIEW: Final = (
    "CREATE TEMP VIEW job AS SELECT * FROM main.job NOT INDEXED UNION ALL SELECT * FROM saved_job"
)
_INDEXED_JOB: Final = re.compile(r"FROM job(?=( m)? \S*INDEXED BY job_cancelled)")


def close_interrupted(
    db: sqlite3.Connection,
    progress_of: Callable[[bytes], SessionProgress],
    sessions: Callable[[], Iterable[bytes]],
) -> sqlite3.Connection | _WithResults:
    """Return a connection with the views, which last for the snapshot. No host may be running.

    `progress_of` is called at most once with each session token. `sessions` returns the tokens
    of the sessions that can have saved results.
    """
    if not may_have_open(db, 0, SEQ_MAX):
        return db
    progress = cache(progress_of)

    def state(token: object, counter: int) -> str:
        found = progress(token) if isinstance(token, bytes) else "interrupted"
        if isinstance(found, str):
            return found
        started = found.get(counter, "unstarted")
        return "acked" if isinstance(started, SavedResult) else started

    results = {
        (token, counter): started
        for token in sessions()
        if not isinstance(found := progress(token), str)
        for counter, started in found.items()
        if isinstance(started, SavedResult)
    }
    db.create_function("delivery_state", 2, state, deterministic=True)
    db.execute("PRAGMA query_only=0")  # the file itself was opened read-only
    try:
        db.execute(_VIEW)
        return _WithResults(db) if results and _add_results(db, results) else db
    finally:
        db.execute("PRAGMA query_only=1")


def _add_results(db: sqlite3.Connection, results: Mapping[tuple[bytes, int], SavedResult]) -> bool:
    """Shadow the job table if any of the results belongs to an open delivery."""
    rows = [row for row in db.execute(_OPEN) if row[:2] in results]
    if not rows:
        return False
    db.execute("CREATE TEMP TABLE saved_job AS SELECT * FROM main.job WHERE FALSE")
    has_worker = "worker" in {row[1] for row in db.execute("PRAGMA table_info(saved_job)")}
    for token, counter, seq, attempt, worker in rows:
        saved = results[token, counter]
        db.execute(_ADD_RESULT, (*saved, crc32(saved.result), attempt, seq))
        if has_worker:  # earlier formats lack the column
            db.execute("UPDATE saved_job SET worker=? WHERE rowid=last_insert_rowid()", (worker,))
    db.execute(_JOB_VIEW)
    return True


class _WithResults:
    """A connection whose `job` is a view. Queries that name an index read the table instead."""

    in_transaction = True

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self.executemany = db.executemany

    def execute(self, statement: str, parameters: Any = (), /) -> Cursor:  # noqa: ANN401
        return self._db.execute(_INDEXED_JOB.sub("FROM main.job", statement), parameters)
