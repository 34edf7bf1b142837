"""Decide which entries of a failed job's journal a redrive reopens.

A failure is *handled* once the job has received it and started a step or a wait other than a
sleep. The host marks that of a wait, and the job's run that of a step.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from embedq.envelope.lifecycle import Outcome
from embedq.message import AttemptRecord
from embedq.storage.database import Connection
from embedq.storage.dialect import SORTED_ID, among, exists
from embedq.storage.read import jobs as job_queries, journal, queries, workflows
from embedq.storage.read.journal import HANDLED
from embedq.storage.read.workflows import WaitRecord, WaitState
from embedq.storage.rows import DeadRow

#: The failed waits that a job has received and not handled. A wait with turn 0 was not received.
UNHANDLED_WAITS: Final = (
    "seq=:seq AND (state='timeout' OR (state='done' AND succeeded<total)) "
    f"AND coalesce(turn,1)<>0 AND coalesce(end_order,0)<>{HANDLED}"
)
#: The errors of steps that a redrive reopens if they have failed the job.
_UNHANDLED_ERRORS: Final = (
    "SELECT name,number FROM job_step_error "
    f"WHERE seq=? AND (state='discarded' OR (state='final' AND due<>{HANDLED}))"
)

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

    @property
    def names(self) -> list[str]:
        """The names of the waits and steps, without duplicates."""
        return [*dict.fromkeys([w.name for w in self.waits] + [name for name, _ in self.steps])]


class Reopenable(msgspec.Struct, frozen=True):
    """The names that every redrive of a job reopens, and those that it reopens on request."""

    automatic: list[str] = []
    on_request: list[str] = []
    #: The finished steps, which it also repeats only on request.
    finished: list[str] = []


def has_unhandled(db: Connection, seq: int) -> bool:
    """Return whether the start of a step would handle a failed wait."""
    query = f"SELECT 1 FROM job_wait WHERE {UNHANDLED_WAITS} LIMIT 1"
    return db.execute(query, {"seq": seq}).fetchone() is not None


def plan(db: Connection, seq: int, letter: DeadRow) -> Reopened:
    """Return what every redrive of `letter` reopens in the journal of the job `seq`."""
    waits, steps = _causes(db, seq, letter)
    return Reopened([wait for wait in waits if wait.has_failed], steps)


def failures(db: Connection, seq: int) -> Reopened:
    """Return the failed waits and steps that an operator can reopen."""
    if _is_in_cleanup(db, seq):
        return Reopened([], [])
    steps = db.execute(
        "SELECT name,number FROM job_step_error "
        "WHERE seq=? AND state IN ('caught','handled','final') ORDER BY name,number",
        (seq,),
    ).fetchall()
    return Reopened(workflows.failed_waits(db, seq), steps)


def finished_steps(db: Connection, seq: int) -> list[str]:
    """Return the names of the finished steps that an operator can repeat."""
    return [] if _is_in_cleanup(db, seq) else [name for name, _ in job_queries.steps(db, seq)]


def _is_in_cleanup(db: Connection, seq: int) -> bool:
    """Return whether a job has started its cleanup, and so must not continue its earlier work."""
    return journal.get_state(db, seq).cleanup not in {None, "requested"}


def reopenable(db: Connection, seqs: list[int]) -> dict[int, Reopenable]:
    """Return the names for those of `seqs` that are failed jobs with a journal."""
    tables = ("job_wait", "job_step", "job_step_error")
    query = " UNION ".join(f"SELECT seq FROM {t} WHERE {among('seq', ':seqs')}" for t in tables)
    repeated = f"SELECT name FROM job_wait WHERE seq=? AND state='repeat' ORDER BY {SORTED_ID}"
    found = {}
    for (seq,) in sorted(db.execute(query, {"seqs": str(seqs)}).fetchall()):
        if (letter := _dead_letter(db, seq)) is not None:
            names = _causes(db, seq, letter).names + [n for (n,) in db.execute(repeated, (seq,))]
            others = [name for name in failures(db, seq).names if name not in names]
            found[seq] = Reopenable([*dict.fromkeys(names)], others, finished_steps(db, seq))
    return found


def reopens(db: Connection, seq: int, wait: int) -> bool:
    """Return whether a job is a dead letter whose redrive reopens `wait`."""
    letter = _dead_letter(db, seq)
    return letter is not None and any(each.id == wait for each in plan(db, seq, letter).waits)


def can_reopen(db: Connection, seq: int, wait: int) -> bool:
    """Return whether a redriven child or a late signal reopens `wait` if its job has failed."""
    waits = failures(db, seq).waits
    return any(each.id == wait and not _has_continued(db, seq, each) for each in waits)


def accepts_correction(db: Connection, seq: int, wait: WaitRecord) -> bool:
    """Return whether a failed job accepts a late or corrected signal for `wait`."""
    last, cause = workflows.last_wait(db, seq), journal.get_state(db, seq).cause
    if last is not None and last.id == wait.id and not _has_step_after(db, wait):
        return wait.state != "interrupted"
    is_cause = cause is not None and wait.name in cause.waits
    return is_cause or can_reopen(db, seq, wait.id) or reopens(db, seq, wait.id)


def _dead_letter(db: Connection, seq: int) -> DeadRow | None:
    group = job_queries.failed_group(db, seq)
    return None if group is None else queries.dead_letter(db, seq, group)


def _causes(db: Connection, seq: int, letter: DeadRow) -> Reopened:
    """Return the entries that have failed the job, and the waits that have a late signal."""
    attempt, cause = _last_attempt(letter), journal.get_state(db, seq).cause
    if attempt is not None and cause is not None and cause.attempt == attempt.attempt:
        waits = [wait for name in cause.waits if (wait := workflows.get_wait(db, seq, name))]
        unhandled = db.execute(_UNHANDLED_ERRORS, (seq,)).fetchall()
        steps = [step for step in cause.steps if step in unhandled]
        if not cause.is_raised:  # an earlier run may have got further than the last one
            waits = [wait for wait in waits if not _is_handled(db, wait)]
    else:
        waits, steps = _unrecorded_cause(db, seq, letter), []
    return Reopened(waits + _signalled_late(db, seq, letter), steps)


def _signalled_late(db: Connection, seq: int, letter: DeadRow) -> list[WaitRecord]:
    """Return the waits that have timed out, and whose signal the failed job has accepted."""
    sent = dict(db.execute("SELECT name,sent FROM job_signal WHERE seq=?", (seq,)).fetchall())

    def is_signalled(wait: WaitRecord) -> bool:
        if (
            wait.signals is None
        ):  # it accepts no signal after its timeout unless the job has failed
            return wait.kind == "signal" and wait.name in sent
        is_sent = any(name in sent and sent[name] >= letter.died for name in wait.signals)
        return is_sent and can_reopen(db, seq, wait.id)

    waits = workflows.failed_waits(db, seq) if sent else []
    return [wait for wait in waits if wait.state == "timeout" and is_signalled(wait)]


def _is_handled(db: Connection, wait: WaitRecord) -> bool:
    query = f"SELECT 1 FROM job_wait WHERE id=? AND end_order={HANDLED}"
    return wait.has_failed and db.execute(query, (wait.id,)).fetchone() is not None


def _has_step_after(db: Connection, wait: WaitRecord) -> bool:
    return _is_handled(db, wait) or workflows.has_step_after(db, wait.id)


def _has_continued(db: Connection, seq: int, wait: WaitRecord) -> bool:
    """Return whether a job has started a step or any wait since the failure of `wait`.

    Stored data before 0.6.0 marks no failure as handled, so this also compares the times.
    """
    values = {"seq": seq, "id": wait.id, "ended": wait.finished}
    waits = "job_wait WHERE seq=:seq AND +id>:id AND started>=:ended AND kind<>'backoff'"
    steps = "job_step WHERE seq=:seq AND finished-coalesce(duration,0)>=:ended"
    has_wait, has_step = db.execute(f"SELECT {exists(waits)},{exists(steps)}", values).fetchone()
    return bool(_is_handled(db, wait) or has_wait or (has_step and _has_step_after(db, wait)))


def _unrecorded_cause(db: Connection, seq: int, letter: DeadRow) -> list[WaitRecord]:
    """Return the wait to reopen if the job died in it, or for stored data of 0.3.0."""
    last = workflows.last_wait(db, seq)
    if last is None or last.state == "interrupted":
        return []
    attempt = _last_attempt(letter)
    has_crashed = attempt is not None and attempt.outcome in {Outcome.CRASHED, Outcome.TIMED_OUT}
    if last.state != "timeout" and last.has_failed:
        is_unseen = last.finished is None or last.finished > letter.died
        if is_unseen or (not has_crashed and not _has_step_after(db, last)):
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
