"""Decide which entries of a failed job's journal a redrive reopens."""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from embedq.lifecycle import Outcome
from embedq.message import AttemptRecord
from embedq.storage.database import Connection
from embedq.storage.read import jobs as job_queries, journal, queries, workflows
from embedq.storage.read.workflows import WaitRecord, WaitState
from embedq.storage.rows import DeadRow

#: The state of a wait that raises each error.
_STATE_BY_ERROR: Final[dict[str, WaitState]] = {
    "embedq.errors.JobFailed": "done",
    "embedq.errors.JobCancelled": "done",
    "TimeoutError": "timeout",
}


class Reopened(NamedTuple):
    """Waits, and the names and numbers of step errors."""

    waits: list[WaitRecord]
    steps: list[tuple[str, int]]


def plan(db: Connection, seq: int, letter: DeadRow) -> Reopened:
    """Return what a redrive of `letter` reopens in the journal of the job `seq`."""
    attempt, cause = _last_attempt(letter), journal.get_state(db, seq).cause
    last = workflows.last_wait(db, seq)
    if attempt is not None and cause is not None and cause.attempt == attempt.attempt:
        waits = [wait for name in cause.waits if (wait := workflows.get_wait(db, seq, name))]
        steps = cause.steps
    else:
        waits, steps = _unrecorded_cause(db, seq, letter, last), []
    if last is not None and last.state == "timeout" and workflows.get_signal(db, seq, last.name):
        waits += [last] * (last.kind == "signal")  # the failed job has accepted a late signal
    return Reopened([w for w in waits if w.has_failed], steps)


def reopens(db: Connection, seq: int, wait: int) -> bool:
    """Return whether a job is a dead letter whose redrive reopens `wait`."""
    return any(each.id == wait for each in _plan_if_failed(db, seq).waits)


def accepts_correction(db: Connection, seq: int, wait: WaitRecord) -> bool:
    """Return whether a new signal for `wait` cannot contradict what a failed job has done."""
    last, cause = workflows.last_wait(db, seq), journal.get_state(db, seq).cause
    if last is not None and last.id == wait.id and not workflows.has_step_after(db, wait.id):
        return wait.state != "interrupted"
    return (cause is not None and wait.name in cause.waits) or reopens(db, seq, wait.id)


def _plan_if_failed(db: Connection, seq: int) -> Reopened:
    group = job_queries.failed_group(db, seq)
    letter = None if group is None else queries.dead_letter(db, seq, group)
    return Reopened([], []) if letter is None else plan(db, seq, letter)


def _unrecorded_cause(
    db: Connection, seq: int, letter: DeadRow, last: WaitRecord | None
) -> list[WaitRecord]:
    """Return the wait to reopen if the job died in it, or if a 0.3.0 worker ran the job."""
    if last is None or last.state == "interrupted":
        return []
    attempt = _last_attempt(letter)
    has_crashed = attempt is not None and attempt.outcome in {Outcome.CRASHED, Outcome.TIMED_OUT}
    if last.state != "timeout" and last.has_failed:
        is_unseen = last.finished is None or last.finished > letter.died
        if is_unseen or (not has_crashed and not workflows.has_step_after(db, last.id)):
            return [last]
    # The error of a wait rejects the job, whereas a TimeoutError of the application is retried.
    error = attempt.error.type if attempt is not None and attempt.error else ""
    if error not in _STATE_BY_ERROR or (error == "TimeoutError" and letter.reason != "rejected"):
        return []
    return [w for w in workflows.failed_waits(db, seq) if w.state == _STATE_BY_ERROR[error]][-1:]


def _last_attempt(letter: DeadRow) -> AttemptRecord | None:
    with suppress(msgspec.DecodeError, UnicodeError, IndexError):
        return msgspec.msgpack.decode(letter.attempts or b"", type=list[AttemptRecord])[-1]
    return None
