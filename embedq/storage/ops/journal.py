"""Operations on the step errors of a job, its cancellation with cleanup, and `continue_as`."""

from __future__ import annotations

from zlib import crc32

import msgspec

from embedq.storage import descendants
from embedq.storage.dialect import among_selected, replace
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.read import journal, workflows
from embedq.storage.read.journal import HANDLED, Cause, StepError, StoredCode, Turn
from embedq.storage.rows import CANCELLED_HEADER
from embedq.storage.workflow_tracker import set_state

_SAVE_STEP_ERROR = replace(
    "job_step_error",
    "seq,name,number",
    "seq,name,number,state,result,attempts,first_failed,due,turn,parent,crc",
    omitted="id",
)
#: The count of a discarded error is how often its step has failed an attempt of the job.
_DISCARD_ERROR = """
UPDATE job_step_error SET state='discarded',attempts=CASE WHEN state<>'final' THEN attempts ELSE
  (SELECT 1+coalesce(max(e.attempts),0) FROM job_step_error e
  WHERE e.seq=:seq AND e.name=:name AND e.state='discarded') END
WHERE seq=:seq AND name=:name AND number=:number AND state IN ('caught','handled','final')
"""


class SaveStepErrors(Op, msgspec.Struct):
    """Store errors of steps, replacing those with the same name and number.

    An interrupted step starts the cleanup of its job.
    """

    seq: int
    errors: list[StepError]

    def execute(self, tx: Transaction) -> None:
        for each in self.errors:
            retries = (each.attempts, each.first_failed, each.due)
            values = (each.name, each.number, each.state, each.error, *retries, each.turn)
            tx.execute(_SAVE_STEP_ERROR, (self.seq, *values, each.parent, crc32(each.error)))
            if each.snoozes and each.snoozes > journal.get_state(tx.connection, self.seq).snoozes:
                set_state(tx.connection, self.seq, "snoozes", each.snoozes)
            if each.state == "interrupted":
                tx.workflows.start_cleanup(self.seq)


class HandleStepErrors(Op, msgspec.Struct):
    """Record that a job has continued after some stored errors, given by name and number."""

    seq: int
    errors: list[tuple[str, int]]

    def execute(self, tx: Transaction) -> None:
        for name, number in self.errors:
            for change, state in (("state='handled'", "caught"), (f"due={HANDLED}", "final")):
                tx.execute(
                    f"UPDATE job_step_error SET {change} "
                    "WHERE seq=? AND name=? AND number=? AND state=?",
                    (self.seq, name, number, state),
                )


class SaveCode(Op, msgspec.Struct):
    """Add digests and names to those of a job's code, or with `replaces` store only these."""

    seq: int
    code: StoredCode
    replaces: bool = False

    def execute(self, tx: Transaction) -> None:
        code = self.code
        if not self.replaces:
            stored = journal.get_state(tx.connection, self.seq).code
            python = code.python or stored.python
            functions = stored.functions if stored.python == python else []
            code = msgspec.structs.replace(
                stored,
                python=python,
                functions=[*dict.fromkeys(functions + code.functions)],
                reopened=[*dict.fromkeys(stored.reopened + code.reopened)],
                unfinished=stored.unfinished | code.unfinished,
            )
        set_state(tx.connection, self.seq, "code", msgspec.json.encode(code))


class SaveObservations(Op, msgspec.Struct):
    """Store the turns of entries and, unless they are None, the attempts that a job has read."""

    seq: int
    turns: list[Turn]
    attempts: dict[str, int] | None

    def execute(self, tx: Transaction) -> None:
        for turn, name, number in self.turns:
            update, values = "SET turn=? WHERE seq=? AND name=?", (turn, self.seq, name)
            if number:
                tx.execute(f"UPDATE job_step_error {update} AND number=?", (*values, number))
            elif not tx.execute(f"UPDATE job_step {update}", values).rowcount:
                tx.execute(f"UPDATE job_wait {update}", values)
        if self.attempts is not None:
            set_state(tx.connection, self.seq, "attempts", msgspec.json.encode(self.attempts))


class SaveCause(Op, msgspec.Struct):
    """Record why an attempt fails, and discard the errors of the steps that a retry repeats."""

    seq: int
    cause: Cause

    def execute(self, tx: Transaction) -> None:
        for name, number in self.cause.retried:
            tx.execute(_DISCARD_ERROR, {"seq": self.seq, "name": name, "number": number})
            # The latest error has the count. Number 0 holds the turn of a repeated step.
            tx.execute(
                "DELETE FROM job_step_error "
                "WHERE seq=? AND name=? AND number BETWEEN 1 AND ? AND state='discarded'",
                (self.seq, name, number - tx.attempts_kept),
            )
        set_state(tx.connection, self.seq, "cause", msgspec.json.encode(self.cause))


class RequestCleanup(Op, msgspec.Struct):
    """Have a job raise its cancellation, unless it already has.

    The open waits of a suspended job raise it. Any other job may no longer await its open waits.
    A job without a journal gets a header, so that a worker checks it before another attempt.
    """

    seq: int

    def execute(self, tx: Transaction) -> None:
        if journal.get_state(tx.connection, self.seq).cleanup is None:
            set_state(tx.connection, self.seq, "cleanup", "requested")
            if not journal.has_entries(tx.connection, self.seq):
                _update_call(tx, self.seq, {CANCELLED_HEADER: "1"})
            waits = workflows.open_waits(tx.connection, self.seq)
            if waits and tx.workflows.is_suspended(self.seq):
                tx.workflows.interrupt([wait.id for wait in waits], self.seq)


class FinishCleanup(Op, msgspec.Struct):
    """Record that a job is cancelled after its cleanup, so that its descendants get one too."""

    seq: int

    def execute(self, tx: Transaction) -> None:
        set_state(tx.connection, self.seq, "cleanup", "finished")


class Continue(Op, msgspec.Struct):
    """Resume a job that the commit has suspended, with a new call and an empty journal.

    `headers` are added to those of the message. If a cleanup was requested, the job keeps its call
    and its journal, and `continue_as` raises the cancellation in the next run.
    """

    seq: int
    attempt: int
    body: bytes
    headers: dict[str, str]

    def execute(self, tx: Transaction) -> None:
        db, seq = tx.connection, self.seq
        state = journal.get_state(db, seq)
        if state.cleanup == "requested":
            set_state(db, seq, "cleanup", "continuation")
            tx.workflows.cancel_descendants(seq, cleanup=True)
        else:
            _update_call(tx, seq, self.headers, self.body)
            self._delete_journal(tx)
            set_state(db, seq, "continuations", state.continuations + 1)
            if state.attempts:
                set_state(db, seq, "attempts", None)
            set_state(db, seq, "code", None)
            set_state(db, seq, "started", None)
        tx.workflows.resume(seq, restart=True)

    def _delete_journal(self, tx: Transaction) -> None:
        tx.workflows.flush()
        children = descendants.unfinished(tx.connection, self.seq)
        query = f"SELECT {workflows.WAIT_COLUMNS} FROM job_wait WHERE seq=? AND kind<>'sleep'"
        for wait in map(workflows.wait_record, tx.execute(query, (self.seq,)).fetchall()):
            if wait.signal is not None and wait.turn != 0:  # the job has read it
                tx.execute(
                    "DELETE FROM job_signal WHERE seq=? AND name=?", (self.seq, wait.signal)
                )
        for rows in (
            f"job_child WHERE {among_selected('wait', 'SELECT id FROM job_wait WHERE seq=:seq')}",
            "job_wait WHERE seq=:seq",
            "job_step WHERE seq=:seq",
            "job_step_error WHERE seq=:seq",
            "job_step_failure WHERE seq=:seq",
            "step_run WHERE seq=:seq AND attempt=:attempt",  # this run has no row in the history
        ):
            tx.execute(f"DELETE FROM {rows}", {"seq": self.seq, "attempt": self.attempt})
        descendants.adopt(tx.connection, self.seq, children)


def _update_call(
    tx: Transaction, seq: int, added: dict[str, str], body: bytes | None = None
) -> None:
    """Add headers to the message of a job. If `body` is given, it replaces the stored body."""
    headers, stored_body = tx.execute(
        "SELECT headers,body FROM msg WHERE seq=?", (seq,)
    ).fetchone()
    body = stored_body if body is None else body
    if added:
        stored = msgspec.msgpack.decode(headers) if headers else {}
        headers = msgspec.msgpack.encode(stored | added)
    crc = crc32(body, crc32(headers or b""))
    tx.execute("UPDATE msg SET headers=?,body=?,crc=? WHERE seq=?", (headers, body, crc, seq))
