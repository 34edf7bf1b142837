"""The operation that stores the journals of imported jobs."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import astuple, replace

from embedq.storage import descendants, job_state_keys
from embedq.storage.dialect import RETURNING_ID
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.dead_letters import AddDeadLetters
from embedq.storage.ops.messages import PutRows
from embedq.storage.read import jobs as job_queries
from embedq.storage.read.exported_journals import NO_SEQ, Child, Journal, Wait
from embedq.storage.statements import placeholders
from embedq.storage.workflow_tracker import set_state


class NewJournal(NamedTuple):
    """The journal of the row at `position` of an earlier operation in the same commit."""

    journal: Journal
    op: PutRows | AddDeadLetters
    position: int


class NewFamily(NamedTuple):
    """Jobs that refer to each other by their exported seqs. `existing` are in this database."""

    members: list[NewJournal]
    existing: list[int]


class AddJournals(Op, msgspec.Struct):
    """Store the journals of those imported jobs that are no duplicates, and link their children.

    The jobs are ready, not suspended. Each one runs up to its open wait, which suspends it.
    """

    families: list[NewFamily]

    @property
    def pages(self) -> int:
        """The estimated number of WAL pages written."""
        return 2 + (sum(len(family.members) for family in self.families) >> 2)

    def execute(self, tx: Transaction) -> None:
        ops = {id(each.op): each.op for family in self.families for each in family.members}
        new = {op.seqs[position] for op in ops.values() for position in op.stored}
        journals = (each.journal for family in self.families for each in family.members)
        if any(each.waits or each.adopted for each in journals):
            tx.workflows.queues.update(job_queries.job_queue_ids(tx.connection).values())
        for members, existing in self.families:
            seqs = {each.journal.seq: each.op.seqs[each.position] for each in members}
            seqs |= {seq: seq for seq in existing}
            for each in members:
                if (seq := seqs[each.journal.seq]) in new:
                    new.remove(seq)
                    if each.journal != Journal(each.journal.seq):
                        _add_journal(tx, seq, each.journal, seqs)


def _add_journal(tx: Transaction, seq: int, journal: Journal, seqs: Mapping[int, int]) -> None:
    db, state = tx.connection, journal.state
    if tx.execute("SELECT 1 FROM job_state WHERE seq=?", (seq,)).fetchone():
        return  # another group's dead letter of the same message has brought it

    def current(exported: int) -> int:
        """A job that an earlier import has stored may have been redriven since."""
        return job_queries.current_seq(db, seqs[exported]) if exported in seqs else NO_SEQ

    marker = {job_state_keys.start_marker(seq): 0} if journal.has_start_marker else {}
    tx.execute(
        "INSERT INTO job_state(seq,continuations,cleanup,code) VALUES (?,?,?,?)",
        (seq, state.continuations, state.cleanup, msgspec.json.encode(state.code)),
    )
    if state.snoozes:
        set_state(db, seq, "snoozes", state.snoozes)
    for column, value in (("cause", state.cause), ("attempts", state.attempts | marker)):
        if value:
            set_state(db, seq, column, msgspec.json.encode(value))
    _insert(tx, "job_step", "seq", seq, journal.steps)
    _insert(tx, "job_step_error", "seq", seq, journal.errors)
    _insert(tx, "job_signal", "seq", seq, journal.signals)
    for wait in journal.waits:
        calls = journal.children.get(wait.name, [])
        _add_wait(tx, seq, wait, [replace(each, seq=current(each.seq)) for each in calls])
    descendants.adopt(db, seq, list(map(current, journal.adopted)))


def _add_wait(tx: Transaction, seq: int, wait: Wait, children: list[Child]) -> None:
    statement = _statement("job_wait", "seq", wait) + RETURNING_ID
    id_ = tx.execute(statement, (seq, *astuple(wait))).lastrowid
    _insert(tx, "job_child", "wait", id_, children)
    # A child that an earlier import has stored may have ended since.
    tx.workflows.note_ended(child.seq for child in children if child.state is None)
    if wait.state == "open" and wait.deadline is not None:
        tx.workflows.note_deadline(wait.deadline)


def _insert(
    tx: Transaction, table: str, column: str, owner: int | None, rows: Iterable[msgspec.Struct]
) -> None:
    for row in rows:
        tx.execute(_statement(table, column, row), (owner, *astuple(row)))


def _statement(table: str, column: str, row: msgspec.Struct) -> str:
    columns = (column, *row.__struct_fields__)
    return f"INSERT INTO {table}({','.join(columns)}) VALUES ({placeholders(len(columns))})"
