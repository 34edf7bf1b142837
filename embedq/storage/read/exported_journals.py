"""Read the journals of jobs in the form in which exports store them.

The fields of `Step`, `Error`, `Signal`, `Child` and `Wait` are the columns of their tables.
"""

from __future__ import annotations

from collections.abc import MutableMapping
from typing import Final, Literal, NamedTuple, TypeVar
from zlib import crc32

import msgspec
from msgspec.structs import replace

from embedq.envelope.ids import MessageIds
from embedq.storage import descendants, job_state_keys
from embedq.storage.database import Connection
from embedq.storage.dialect import SORTED_ID, exists, listed, lookup
from embedq.storage.read import jobs as job_queries, journal, queries
from embedq.storage.read.journal import StepErrorState, WorkflowState
from embedq.storage.read.workflows import ChildFailure, StoredWaitKind, WaitState, Winner
from embedq.storage.rows import DeadRow, Stored

#: The seq of a child that has left no message or dead letter. No message has it.
NO_SEQ: Final = 0
_HAS_JOURNAL: Final = " OR ".join(
    exists(f"{table} WHERE seq=m.seq")
    for table in ("job_step", "job_step_error", "job_wait", "job_signal", "job_state")
)


class Step(msgspec.Struct, frozen=True):
    """A finished step."""

    name: str
    finished: int
    crc: int
    result: bytes
    duration: int | None
    turn: int | None
    parent: str | None


class Error(msgspec.Struct, frozen=True):
    """A failed call of a step."""

    name: str
    number: int
    state: StepErrorState
    attempts: int
    first_failed: int
    due: int
    crc: int
    result: bytes
    turn: int | None
    parent: str | None


class Signal(msgspec.Struct, frozen=True):
    """A signal that the job has received."""

    name: str
    sent: int
    crc: int
    result: bytes


class Child(msgspec.Struct, frozen=True):
    """A call of a gather. `seq` is that of the exported database, or `NO_SEQ`."""

    position: int
    seq: int
    owned: bool
    state: Literal["succeeded", "failed", "cancelled"] | None
    crc: int
    result: bytes

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "owned", bool(self.owned))


class Wait(msgspec.Struct, frozen=True):
    """A wait or a backoff."""

    name: str
    kind: StoredWaitKind
    state: WaitState
    started: int
    deadline: int | None
    finished: int | None
    total: int
    succeeded: int
    failed: int
    digest: str
    position: int | None
    steps: int | None
    turn: int | None
    end_order: int | None
    abandoned: int
    signals: str | None
    winner: str | None
    parent: str | None

    def __post_init__(self) -> None:
        # Every reader of a job decodes these columns.
        if self.signals is not None:
            msgspec.json.decode(self.signals, type=list[str])
        if self.winner is not None:
            Winner.decode(self.winner)


class Journal(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a job needs to continue in another database. `seq` is that of the exported one."""

    seq: int
    state: WorkflowState = WorkflowState()
    steps: list[Step] = []
    errors: list[Error] = []
    signals: list[Signal] = []
    waits: list[Wait] = []
    #: The calls of each gather, by its name.
    children: dict[str, list[Child]] = {}
    #: The unfinished descendants that belong to the job, but to none of its gathers.
    adopted: list[int] = []
    has_start_marker: bool = False


class Member(NamedTuple):
    """A job that must be imported together with another one."""

    row: Stored | DeadRow
    journal: Journal


_Row = TypeVar("_Row", Step, Error, Signal, Child, Wait)
#: The highest seq that an export has looked at, by queue and ordering key.
KeyPositions = MutableMapping[tuple[int, str], int]


def without_journals(db: Connection, table: str, seqs: list[int]) -> set[int]:
    """Return those of some seqs that are still in "msg" or "dead", and have no journal."""
    source = f"{listed()} {lookup(f'{table} m', 'm.seq=j.value')}"
    rows = db.execute(f"SELECT m.seq FROM {source} WHERE NOT ({_HAS_JOURNAL})", (str(seqs),))
    return {seq for (seq,) in rows.fetchall()}


def family(
    db: Connection, ids: MessageIds, row: Stored | DeadRow, seen: KeyPositions
) -> list[Member]:
    """Return a job and then its unfinished and failed descendants, or nothing if it is gone.

    An import stores them together, ahead of the records between them. So the jobs that precede a
    descendant with the same ordering key are members too, unless `seen` has passed them.
    """
    if isinstance(row, DeadRow):
        root: Stored | DeadRow | None = queries.dead_letter(db, row.seq, row.group)
    else:  # `continue_as` may have replaced its body
        root = next(iter(queries.messages(db, [row.seq])), None)
    if root is None:
        return []
    rows: dict[int, Stored | DeadRow | None] = {root.seq: root}
    members, remaining = [], [root]
    for each in remaining:  # it grows
        is_started = each is root or _has_journal(db, each.seq)
        found = _journal(db, ids, each.seq) if is_started else Journal(each.seq)
        members.append(Member(each, found))
        calls = (call for calls in found.children.values() for call in calls)
        related = [*(call.seq for call in calls if call.seq != NO_SEQ), *found.adopted]
        if each is not root and isinstance(each, Stored):
            related += _predecessors(db, each, seen)
        for seq in related:
            if seq not in rows:
                rows[seq] = job = _unfinished_or_failed(db, seq)
                remaining += [job] if job else []
    return members


def _has_journal(db: Connection, seq: int) -> bool:
    query = f"SELECT {_HAS_JOURNAL} FROM (SELECT CAST(? AS BIGINT) AS seq) m"
    return bool(db.execute(query, (seq,)).fetchone()[0])


def _unfinished_or_failed(db: Connection, seq: int) -> Stored | DeadRow | None:
    if job_queries.is_pending(db, seq):
        return queries.messages(db, [seq])[0]
    group = job_queries.failed_group(db, seq)
    return None if group is None else queries.dead_letter(db, seq, group)


def _predecessors(db: Connection, job: Stored, seen: KeyPositions) -> list[int]:
    if job.key is None:
        return []
    after = seen.get((job.queue, job.key), 0)
    seen[job.queue, job.key] = max(after, job.seq)
    query = "SELECT seq FROM msg WHERE queue=? AND okey=? AND seq>? AND seq<?"
    rows = db.execute(query, (job.queue, job.key, after, job.seq)).fetchall()
    return [seq for (seq,) in rows if job_queries.is_pending(db, seq)]


def _select(db: Connection, kind: type[_Row], source: str, *values: object) -> list[_Row]:
    rows = db.execute(f"SELECT {','.join(kind.__struct_fields__)} FROM {source}", values)
    return [kind(*row) for row in rows.fetchall()]


def _journal(db: Connection, ids: MessageIds, seq: int) -> Journal:
    own = f"WHERE seq=? ORDER BY {SORTED_ID}"
    stored = _select(db, Wait, f"job_wait {own}", seq)
    has_gather = any(wait.kind == "gather" for wait in stored)
    # The gather without a name holds the adopted children.
    waits = [wait for wait in stored if wait.name]
    calls = (
        "job_child WHERE wait=(SELECT id FROM job_wait WHERE seq=? AND name=?) ORDER BY position"
    )
    children = {
        wait.name: [
            _without_other_seqs(ids, wait, child)
            for child in _select(db, Child, calls, seq, wait.name)
        ]
        for wait in waits
        if wait.kind == "gather"
    }
    unfinished = descendants.unfinished(db, seq) if has_gather else []
    direct = {child.seq for each in children.values() for child in each}
    state = journal.get_state(db, seq)
    notes = {key: n for key, n in state.attempts.items() if not job_state_keys.has_seq(key)}
    notes[job_state_keys.FORMER_ID_PREFIX + ids.encode(state.origin or seq)] = 1
    return Journal(
        seq,
        replace(state, origin=None, attempts=notes),
        _select(db, Step, f"job_step {own}", seq),
        _select(db, Error, f"job_step_error {own}", seq),
        _select(db, Signal, f"job_signal {own}", seq),
        waits,
        children,
        sorted(set(unfinished) - direct),
        has_start_marker=job_state_keys.start_marker(seq) in state.attempts,
    )


def _without_other_seqs(ids: MessageIds, wait: Wait, child: Child) -> Child:
    """Remove the seqs that an import cannot translate, because they would name other messages.

    A child's error keeps its id if the parent may have received it, or the child gets no new id.
    """
    if child.state in {"failed", "cancelled"} and crc32(child.result) == child.crc:
        failure = msgspec.json.decode(child.result, type=ChildFailure)
        if failure.former_id is None and (wait.state != "open" or failure.error is None):
            failure = replace(failure, former_id=ids.encode(failure.first_seq or child.seq))
        result = msgspec.json.encode(replace(failure, first_seq=None))
        child = replace(child, crc=crc32(result), result=result)
    return replace(child, seq=NO_SEQ) if child.state in {"succeeded", "cancelled"} else child
