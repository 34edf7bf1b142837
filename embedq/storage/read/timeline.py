"""Read the steps, waits, children and workers of one job for display. Times are milliseconds."""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import Any, Final, Literal

import msgspec

from embedq.message import AttemptRecord, ErrorInfo
from embedq.storage.database import Connection
from embedq.storage.dialect import SORTED_ID, as_blob
from embedq.storage.read import jobs, journal, workflows
from embedq.storage.read.jobs import JOB_GROUP, JobRecord
from embedq.storage.read.journal import CleanupState
from embedq.storage.read.workflows import NOT_TIMEOUT_SLEEP, Winner
from embedq.storage.statements import placeholders

EntryKind = Literal["step", "gather", "first", "signal", "sleep", "redrive"]

#: A timeline has the latest entries, and a few earlier ones that did not succeed.
LATEST_ENTRIES: Final = 100
EARLIER_FAILURES: Final = 20
CHILDREN_PER_GATHER: Final = 5
CHILDREN_MAX: Final = 50
#: The most rows of one job in `job_step_failure`.
STEP_FAILURES_MAX: Final = 20

_WAITS: Final = (
    f"FROM job_wait WHERE seq=:seq AND name<>'' AND kind<>'backoff' AND {NOT_TIMEOUT_SLEEP}"
)
#: A step that has succeeded after its retries has one entry, which counts them.
_ERRORS: Final = (
    "FROM job_step_error e WHERE seq=:seq AND number>0 AND NOT (state='retrying' AND EXISTS "
    "(SELECT 1 FROM job_step s WHERE s.seq=e.seq AND s.name=e.name))"
)
_STEPS: Final = """
SELECT name,finished,duration,(SELECT max(attempts) FROM job_step_error e
  WHERE e.seq=s.seq AND e.name=s.name AND state='retrying')
FROM job_step s WHERE id IN (SELECT id FROM job_step WHERE seq=:seq ORDER BY +id DESC LIMIT :limit)
ORDER BY id DESC
"""
#: The record of each earlier id of a job has the time of its redrive, and the next id.
_REDRIVES: Final = """
WITH RECURSIVE redrive(finished,successor) AS (
  SELECT finished,successor FROM job WHERE seq=:origin AND successor>seq
  UNION ALL SELECT j.finished,j.successor FROM redrive r,job j
  WHERE j.seq=r.successor AND j.successor>j.seq AND j.seq<:seq
) SELECT finished FROM redrive
"""


class StepFailure(msgspec.Struct, frozen=True):
    """A failed call of a step that no run replays. Its error is redacted."""

    name: str
    number: int
    failed: int
    error: ErrorInfo


class ChildRecord(msgspec.Struct, frozen=True):
    """A child of a gather. `state` is None until it has ended, and `job` once it has expired."""

    seq: int
    state: str | None
    job: JobRecord | None


class EntryRecord(msgspec.Struct):
    """A step, the error of a step, a wait, or a redrive.

    `state` is "done" or "running" for a step, a `StepErrorState` for an error, "failed" for a
    `StepFailure`, "redriven" for a redrive, and otherwise a `WaitState`.
    `due` is the deadline of a wait or the next attempt of a step.
    """

    kind: EntryKind
    name: str
    state: str
    started: int | None = None
    finished: int | None = None
    due: int | None = None
    failed_attempts: int = 0
    error: ErrorInfo | None = None
    #: How many children a gather has, and how many have succeeded and failed.
    counts: tuple[int, int, int] | None = None
    children: list[ChildRecord] = []
    #: The signals that can end a `first`.
    signals: list[str] = []
    winner: Winner | None = None
    abandoned: bool = False
    #: The attempt of the job in which a `StepFailure` occurred.
    attempt: int | None = None

    @property
    def has_succeeded(self) -> bool:
        """Whether the step or wait has a result."""
        if self.winner is not None:
            return not self.winner.failed
        return self.state == "done" and (self.counts is None or self.counts[0] == self.counts[1])


class TimelineRecord(msgspec.Struct, frozen=True):
    """Some of a job's `total` entries, oldest first, and the workers of its attempts."""

    entries: list[EntryRecord] = []
    total: int = 0
    cleanup: CleanupState | None = None
    continuations: int = 0
    #: The worker of the latest attempt, or "" if it is unknown.
    worker: str = ""
    #: The attempt, time and worker of each stored failure.
    failure_workers: list[tuple[int, int, str]] = []
    #: Whether the job has stored a step, the error of a step, or a wait.
    has_journal: bool = False


#: The time, the number of steps that had finished, a tie-breaker, and the entry.
_Ordered = tuple[int, int, int, EntryRecord]
_ERROR_RANK, _STEP_RANK = -1, 1 << 62
_FAILURE_RANK: Final = _STEP_RANK + 1
_REDRIVE_RANK: Final = _STEP_RANK + 2
_RUNNING_RANK: Final = _STEP_RANK + 3


def load(db: Connection, seq: int, now: int, running: dict[str, int]) -> TimelineRecord:
    """Return the timeline of a job. Its size is bounded.

    `running` has the start times of the steps that the job's worker has last reported.
    """
    state = journal.get_state(db, seq)
    values = {"seq": seq, "limit": LATEST_ENTRIES}
    steps, waits, errors = db.execute(
        "SELECT (SELECT count(*) FROM job_step WHERE seq=:seq),"
        f"(SELECT count(*) {_WAITS}),(SELECT count(*) {_ERRORS})",
        values,
    ).fetchone()
    found = _waits(db, values)
    found += _errors(db, values, found, steps) + _steps(db, values, steps)
    added = _failures(db, seq, steps) + _redrives(db, seq, state.origin, steps)
    added += _running_steps(db, seq, running, found, steps)
    found += added
    found.sort(key=lambda each: each[:3])
    earlier = [each for each in found[:-LATEST_ENTRIES] if not each[3].has_succeeded]
    found = earlier[-EARLIER_FAILURES:] + found[-LATEST_ENTRIES:]
    _add_children(db, [(wait, entry) for _, _, wait, entry in found if entry.counts], now)
    query = "SELECT attempt,failed,worker FROM job_failure WHERE seq=? AND worker IS NOT NULL"
    return TimelineRecord(
        [each[3] for each in found],
        steps + waits + errors + len(added),
        state.cleanup,
        state.continuations,
        _last_worker(db, seq),
        db.execute(f"{query} ORDER BY {SORTED_ID}", (seq,)).fetchall(),
        has_journal=bool(steps or waits or errors),
    )


def _steps(db: Connection, values: dict[str, int], count: int) -> list[_Ordered]:
    found: list[_Ordered] = []
    for name, finished, duration, retries in db.execute(_STEPS, values).fetchall():
        started = None if duration is None else finished - duration
        entry = EntryRecord("step", name, "done", started, finished, None, retries or 0)
        count -= 1
        found.append((finished, count, _STEP_RANK, entry))
    return found


def _waits(db: Connection, values: dict[str, int]) -> list[_Ordered]:
    rows: set[Any] = set()
    for condition in ("TRUE", "(state<>'done' OR succeeded<total)"):
        query = f"SELECT {workflows.WAIT_COLUMNS},steps {_WAITS} AND {condition}"
        rows.update(db.execute(f"{query} ORDER BY +id DESC LIMIT :limit", values))
    found: list[_Ordered] = []
    for *columns, steps in rows:
        wait = workflows.wait_record(columns)
        times = (wait.started, wait.finished, wait.deadline)
        kind: EntryKind = wait.kind if wait.signals is None else "first"
        entry = EntryRecord(kind, wait.name, wait.state, *times)
        entry.counts = (wait.total, wait.succeeded, wait.failed) if wait.kind == "gather" else None
        entry.signals = wait.signals or []
        entry.winner, entry.abandoned = wait.winner, wait.abandoned
        found.append((wait.started, steps or 0, wait.id, entry))
    return found


def _errors(
    db: Connection, values: dict[str, int], waits: list[_Ordered], steps: int
) -> list[_Ordered]:
    rows = db.execute(
        "SELECT name,state,attempts,first_failed,due,number FROM job_step_error WHERE id IN "
        f"(SELECT id {_ERRORS} ORDER BY +id DESC LIMIT :limit) ORDER BY id",
        values,
    ).fetchall()
    found: list[_Ordered] = []
    for name, state, attempts, failed, due, number in rows:
        retry_at = due if state == "retrying" else None
        entry = EntryRecord("step", name, state, failed or None, None, retry_at, attempts)
        entry.error = journal.displayed_error(db, values["seq"], name, number)
        # Within one millisecond, an error precedes the wait that has stored it.
        before = min((count for time, count, _, _ in waits if time >= failed), default=steps)
        found.append((failed, before, _ERROR_RANK, entry))
    return found


def _failures(db: Connection, seq: int, steps: int) -> list[_Ordered]:
    query = f"SELECT name,attempt,failed,{as_blob('error')} FROM job_step_failure WHERE seq=?"
    rows = db.execute(f"{query} ORDER BY {SORTED_ID}", (seq,)).fetchall()
    found: list[_Ordered] = []
    for name, attempt, failed, error in rows:
        entry = EntryRecord("step", name, "failed", failed, attempt=attempt)
        entry.error = ErrorInfo.decode(error)
        found.append((failed, steps, _FAILURE_RANK, entry))
    return found


def _redrives(db: Connection, seq: int, origin: int | None, steps: int) -> list[_Ordered]:
    if origin is None:
        return []
    return [
        (time, steps, _REDRIVE_RANK, EntryRecord("redrive", "", "redriven", None, time))
        for (time,) in db.execute(_REDRIVES, {"seq": seq, "origin": origin}).fetchall()
    ]


def _running_steps(
    db: Connection, seq: int, running: dict[str, int], stored: list[_Ordered], steps: int
) -> list[_Ordered]:
    """Return new entries for the running steps. One that is being retried keeps its entry."""
    if not running:
        return []
    query = f"SELECT name FROM job_step WHERE seq=? AND name IN ({placeholders(len(running))})"
    finished = {name for (name,) in db.execute(query, (seq, *running))}  # since the report
    retried = {entry.name: entry for *_, entry in stored if entry.state == "retrying"}
    latest = max((time for time, *_ in stored), default=0)
    found: list[_Ordered] = []
    for name, started in running.items():
        if name in retried:
            retried[name].state = "running"
            retried[name].started = started
        elif name not in finished:
            entry = EntryRecord("step", name, "running", started)
            found.append((max(started, latest), steps, _RUNNING_RANK, entry))
    return found


def _add_children(db: Connection, gathers: list[tuple[int, EntryRecord]], now: int) -> None:
    """Add a few children to the latest gathers: the winner, failed ones, then unfinished ones."""
    remaining = CHILDREN_MAX
    for wait, entry in reversed(gathers):
        total, succeeded, failed = entry.counts or (0, 0, 0)
        key = entry.winner and entry.winner.key
        conditions = {f"position={key:d}": 1} if isinstance(key, int) else {}
        conditions |= {
            "state<>'succeeded'": failed,
            "state IS NULL": total - succeeded - failed,
            "state='succeeded'": succeeded,
        }
        limit = min(CHILDREN_PER_GATHER, remaining)
        query = "SELECT position,seq,state FROM job_child WHERE wait=? AND {} ORDER BY 1 LIMIT ?"
        rows = (
            row
            for condition, count in conditions.items()
            for row in db.execute(query.format(condition), (wait, min(count, limit))).fetchall()
        )
        for _, seq, state in sorted(islice(dict.fromkeys(rows), limit)):
            entry.children.append(ChildRecord(seq, state, listed_job(db, seq, now)))
        remaining -= len(entry.children)


def listed_job(db: Connection, seq: int, now: int) -> JobRecord | None:
    """Return a job as a list has it: without its steps, its result and large arguments."""
    values = {"seq": seq, "now": now, "size": jobs.LISTED_BYTES}
    for source in (jobs.FINISHED, jobs.PENDING, jobs.FAILED):
        if row := db.execute(f"{source} AND m.seq=:seq", values).fetchone():
            return jobs.to_records(db, [row])[0]
    return None


def _last_worker(db: Connection, seq: int) -> str:
    if db.execute("SELECT 1 FROM job WHERE seq=?", (seq,)).fetchone():
        return str(jobs.finished_worker(db, seq) or "")
    own = f"grp IN (SELECT id FROM consumer_group WHERE name='{JOB_GROUP}')"
    row = db.execute(f"SELECT attempts FROM dead WHERE seq=? AND {own}", (seq,)).fetchone()
    if row is not None:
        with suppress(ValueError, TypeError, IndexError):
            return msgspec.msgpack.decode(row[0], type=list[AttemptRecord])[-1].worker
    row = db.execute(
        "SELECT (SELECT name FROM session WHERE id=d.session) FROM delivery d "
        f"WHERE seq=? AND +{own} AND attempt>0 ORDER BY attempt DESC LIMIT 1",
        (seq,),
    ).fetchone()
    return str((row and row[0]) or "")
