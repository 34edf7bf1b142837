"""Operations on dead letters."""

from __future__ import annotations

from collections.abc import Container, Iterable
from functools import partial
from typing import NamedTuple
from zlib import crc32

import msgspec

from embedq.envelope.lifecycle import FINAL, Outcome, Reason
from embedq.message import AttemptRecord, ErrorInfo
from embedq.storage import statements as sql
from embedq.storage.database import Connection
from embedq.storage.dialect import (
    RETURNING_ID,
    UNFLATTENED,
    among,
    json_list,
    listed,
    lookup,
    replace,
)
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.job_failures import move_failures, record_failure
from embedq.storage.ops.jobs import record_redrive
from embedq.storage.ops.messages import (
    DEDUP_FIND,
    DEDUP_SET,
    Cancel,
    delete_messages,
    delete_settled,
)
from embedq.storage.ops.reopening import redrive_journal, redrive_parents, repeat_steps
from embedq.storage.ops.schedules import add_run
from embedq.storage.read import jobs as job_queries, queries
from embedq.storage.rows import (
    CANCELLED_HEADER,
    EXCLUDED,
    NO_GROUP,
    REDRIVEN_FROM,
    SCHEDULE_HEADER,
    DeadRow,
    DeliveryRow,
    Row,
    Stored,
)

_decode_headers = msgspec.msgpack.Decoder(dict[str, str]).decode
_decode_attempts = msgspec.msgpack.Decoder(list[AttemptRecord]).decode
DEAD_ADD = (
    "INSERT INTO dead(seq,grp,queue,died,reason,detail,moved_by,attempts,"
    "put_at,kind,crc,priority,okey,max_attempts,headers,body) "
    f"VALUES (?,?,?,?,?,?,?,?,?,?,?,?,?,?,?,?){RETURNING_ID}"
)
CLOSE_DEAD = (
    f"UPDATE delivery SET ended=?,outcome={Outcome.DEAD:d},error=?,closed=? "
    "WHERE seq=? AND grp=? AND attempt=?"
)
_settle_undelivered = partial(
    replace,
    "delivery",
    "seq,grp,attempt",
    "seq,grp,attempt,epoch,counter,started,ended,outcome,closed",
    omitted="crashes,session,due,error",
)
SETTLED_UNDELIVERED = _settle_undelivered("VALUES (?,?,0,?,0,?,?,11,?)")
_EXCLUDE = _settle_undelivered(f"VALUES (?,?,0,?,0,?,?,{EXCLUDED:d},?)")
#: The unary plus stops SQLite from scanning all retries of the group through delivery_due.
CLEAR_DUE = "UPDATE delivery SET due=NULL WHERE seq=? AND grp=? AND +due IS NOT NULL"
DEAD_DELETE_ONE = "DELETE FROM dead WHERE seq=? AND grp=?"


class MoveToDead(Op, msgspec.Struct):
    """Copy a message and its latest attempts to the group's dead letters, and settle it.

    An open delivery, if any, is recorded as the last attempt with `outcome` and `error`. If the
    message remains stored, its delivery row (or a new row with attempt 0) gets outcome DEAD.

    Result: `dead_id`, or None if the message is missing or already settled; `removed`, 1 if the
    message was deleted.
    """

    group: int
    seq: int
    ended: int
    reason: Reason
    detail: str = ""
    moved_by: str = ""
    outcome: Outcome = Outcome.FAILED
    error: bytes | None = None
    dead_id: int | None = None
    removed: int = 0
    replaced: int = 0  # 1 if a dead letter from before a `Rewind` was replaced

    def execute(self, tx: Transaction) -> None:
        group = tx.catalogue.groups.get(self.group)
        self.dead_id, self.removed, self.replaced = None, 0, 0
        if group is None or self.seq <= group.floor:
            return
        found = queries.messages(tx.connection, [self.seq])
        rows = [
            DeliveryRow._make(row) for row in tx.execute(sql.DELIVERIES_OF, (self.seq, self.group))
        ]
        if not found or any((row.outcome or 0) >= FINAL for row in rows):
            return
        message = found[0]
        open_row = rows[-1] if rows and rows[-1].ended is None else None
        values = _dead_letter_values(tx.connection, self, message, rows, tx.attempts_kept)
        if open_row is not None:
            cause = self.error or ErrorInfo.capped(self.reason, self.detail).encode()
            record_failure(tx, self.group, self.seq, self.ended, cause)
        self.replaced = tx.execute(DEAD_DELETE_ONE, (self.seq, self.group)).rowcount
        self.dead_id = tx.execute(DEAD_ADD, values).lastrowid
        tx.note_dead(group, (self.seq,))
        if self.group in tx.catalogue.sole:
            self.removed = delete_messages(tx, [self.seq])
            return
        closing = tx.closing_of(self.group)
        if open_row is None:
            undelivered = (self.seq, self.group, tx.epoch, self.ended, self.ended, closing)
            tx.execute(SETTLED_UNDELIVERED, undelivered)
        else:
            tx.execute(
                CLOSE_DEAD,
                (self.ended, self.error, closing, self.seq, self.group, open_row.attempt),
            )
        tx.execute(CLEAR_DUE, (self.seq, self.group))
        if closing is None:
            self.removed = delete_settled(tx, [self.seq])


_LISTED = f"FROM {listed(':seqs')} {lookup('msg m', 'm.seq=j.value')}"
#: Splits a group's unsettled messages into those without and with a history.
_SPLIT_BY_HISTORY = f"""
SELECT {json_list("seq", where="history IS NULL")}, {json_list("seq", where=f"history<{FINAL:d}")}
FROM (SELECT m.seq, coalesce(
    (SELECT max(coalesce(outcome,0)) FROM delivery WHERE seq=m.seq AND grp=:grp),
    (SELECT 0 FROM dead WHERE seq=m.seq AND grp=:grp)) AS history
  {_LISTED} WHERE m.seq>:floor {UNFLATTENED}) m
"""
_ADD_EXPIRED = (
    f"{DEAD_ADD.partition('VALUES')[0]} SELECT seq,:grp,queue,:now,'expired',:detail,'host',"
    f":attempts,put_at,kind,crc,priority,okey,max_attempts,headers,body {_LISTED}"
)
_SETTLE_EXPIRED = _settle_undelivered(
    f"SELECT value,:grp,0,:epoch,0,:now,:now,11,:closing FROM {listed(':seqs')}"
)


class Expire(Op, msgspec.Struct):
    """Dead-letter expired messages like `MoveToDead`, but with a few statements for all of them.

    Result: `moved`, the seqs of the new dead letters; the totals of `removed` and `replaced`.
    """

    group: int
    seqs: list[int]
    ended: int
    detail: str
    moved: list[int] = msgspec.field(default_factory=list)
    removed: int = 0
    replaced: int = 0

    @property
    def pages(self) -> int:
        """The estimated number of WAL pages written."""
        return 2 + (len(self.moved) >> 2)

    def execute(self, tx: Transaction) -> None:
        self.moved, self.removed, self.replaced = [], 0, 0
        group = tx.catalogue.groups.get(self.group)
        if group is None:
            return
        values = {"grp": group.id, "floor": group.floor, "seqs": str(self.seqs)}
        fresh, others = map(msgspec.json.decode, tx.execute(_SPLIT_BY_HISTORY, values).fetchone())
        for seq in others:
            op = MoveToDead(group.id, seq, self.ended, Reason.EXPIRED, self.detail, "host")
            op.outcome = Outcome.EXPIRED
            op.execute(tx)
            self.removed += op.removed
            self.replaced += op.replaced
        if fresh:
            self.removed += self._move_fresh(tx, fresh)
            tx.note_dead(group, fresh)
        self.moved = others + fresh

    def _move_fresh(self, tx: Transaction, seqs: list[int]) -> int:
        values = {"grp": self.group, "seqs": str(seqs), "now": self.ended, "detail": self.detail}
        tx.execute(_ADD_EXPIRED, {**values, "attempts": msgspec.msgpack.encode([])})
        if self.group in tx.catalogue.sole:
            return delete_messages(tx, seqs)
        closing = tx.closing_of(self.group)
        tx.execute(_SETTLE_EXPIRED, {**values, "epoch": tx.epoch, "closing": closing})
        return delete_settled(tx, seqs) if closing is None else 0


class ExpireWithoutGroup(Op, msgspec.Struct):
    """Delete stored messages of a queue that has no group, and dead-letter up to `limit` of them.

    Those up to the seq of `RecordHandled` get no dead letter. Result: `moved`, the seqs of the new
    dead letters; `excess`, the number of messages that got none because of the limit.
    """

    queue: int
    seqs: list[int]
    ended: int
    detail: str
    limit: int
    moved: list[int] = msgspec.field(default_factory=list)
    excess: int = 0

    def execute(self, tx: Transaction) -> None:
        (handled,) = tx.execute(sql.META_GET, (f"{sql.HANDLED}{self.queue}",)).fetchone() or (0,)
        waiting = sorted(seq for seq in self.seqs if seq > int(handled))
        self.moved = waiting[: self.limit]
        self.excess = len(waiting) - len(self.moved)
        values = {
            "grp": NO_GROUP,
            "seqs": str(self.moved),
            "now": self.ended,
            "detail": self.detail,
        }
        tx.execute(_ADD_EXPIRED, {**values, "attempts": msgspec.msgpack.encode([])})
        Cancel(self.queue, self.seqs).execute(tx)


def _dead_letter_values(
    connection: Connection,
    op: MoveToDead,
    message: Stored,
    rows: list[DeliveryRow],
    kept: int,
) -> tuple[object, ...]:
    """Return the parameters of `DEAD_ADD`, given the message's deliveries to the group."""
    return (
        message.seq,
        op.group,
        message.queue,
        op.ended,
        op.reason,
        op.detail,
        op.moved_by,
        _attempts(connection, op, [row for row in rows if row.attempt][-kept:]),
        message.put_at,
        message.kind,
        message.crc,
        message.priority,
        message.key,
        message.max_attempts,
        message.headers,
        message.body,
    )


def _attempts(connection: Connection, op: MoveToDead, rows: list[DeliveryRow]) -> bytes:
    sessions = {row.session for row in rows if row.session is not None}
    names = queries.session_names(connection, sessions)
    records = []
    for row in rows:
        ended, outcome, error = row.ended, row.outcome, row.error
        if ended is None:  # the final attempt is still open
            ended, outcome, error = op.ended, op.outcome, op.error
        records.append(
            AttemptRecord(
                row.attempt,
                row.started,
                ended,
                names.get(row.session or 0, ""),
                None if outcome is None else Outcome(outcome),
                None if error is None else ErrorInfo.decode(error),
            )
        )
    return msgspec.msgpack.encode(records)


class NewDeadLetter(NamedTuple):
    """A dead letter that was never a message of this database.

    The letters that several groups had of one message share an `origin_key`, which is a dedup key.
    """

    message: Row
    group: int
    put_at: int
    died: int
    reason: Reason
    detail: str
    moved_by: str
    attempts: bytes | None
    origin_key: str | None = None


class AddDeadLetters(Op, msgspec.Struct):
    """Store dead letters, unless their dedup key is held.

    The letters of one message get the same new seq. Result: `seqs` and `stored`, as for `PutRows`.
    """

    queue: int
    now: int
    letters: list[NewDeadLetter]
    seqs: list[int] = []
    stored: list[int] = []

    def execute(self, tx: Transaction) -> None:
        self.seqs, self.stored = [], []
        for position, (row, group, put_at, *failure, origin_key) in enumerate(self.letters):
            known = tx.execute(DEDUP_FIND, (self.queue, row.dedup_key, self.now)).fetchone()
            if known or self.queue not in tx.catalogue.queues:
                self.seqs.append(known[0] if known else 0)
                continue
            seq = self._shared_seq(tx, origin_key, group) or tx.take_seqs(1)
            for name in filter(None, (row.dedup_key, origin_key)):
                tx.execute(DEDUP_SET, (self.queue, name, seq, row.dedup_until))
            options = (row.priority, row.key, row.max_attempts, row.headers, row.body)
            values = (seq, group, self.queue, *failure, put_at, row.kind, row.crc, *options)
            tx.execute(DEAD_ADD, values)
            self.seqs.append(seq)
            self.stored.append(position)

    def _shared_seq(self, tx: Transaction, origin_key: str | None, group: int) -> int | None:
        """Return the seq of the letters that other groups have of the same message."""
        found = tx.execute(DEDUP_FIND, (self.queue, origin_key, self.now)).fetchone()
        groups = [row[0] for row in tx.execute(_LETTERS_OF, found)] if found else []
        return found[0] if groups and group not in groups else None


_LETTERS_OF = "SELECT grp,id,attempts FROM dead WHERE seq=?"
_SET_ATTEMPTS = "UPDATE dead SET attempts=? WHERE id=?"
DEAD_DELETE = "DELETE FROM dead WHERE id=? AND queue=?"


def _imported_attempts(data: bytes | None) -> list[AttemptRecord] | None:
    """Return the attempts of an imported dead letter, or None for any other letter.

    An import stores NULL or an attempt without an end, and `MoveToDead` stores neither.
    """
    try:
        attempts = [] if data is None else _decode_attempts(data)
    except (msgspec.MsgspecError, ValueError):
        return None
    return attempts if data is None or (attempts and attempts[-1].ended_ms is None) else None


def is_for_all_groups(letter: DeadRow, existing_groups: Container[int]) -> bool:
    """Return whether a letter was imported, or its group no longer exists."""
    is_imported = _imported_attempts(letter.attempts) is not None
    return is_imported or letter.group not in existing_groups


def excluded_groups(
    letter: DeadRow, groups: set[int], with_letters: Iterable[int] | None
) -> set[int]:
    """Return those of the consumer groups `groups` that must not receive the redrive of a letter.

    For a letter for all groups, `with_letters` has the groups that have a letter of the message.
    It skips these, unless no group would remain.
    """
    excluded = groups - {letter.group}
    if with_letters is not None:
        excluded.intersection_update(with_letters)
    return set() if excluded == groups else excluded


def _excluded_groups(tx: Transaction, letter: DeadRow, *, for_all: bool) -> set[int]:
    members = tx.catalogue.members[letter.queue].values()
    groups = {each.id for each in members if each.hold_ms is None}
    with_letters = [row[0] for row in tx.execute(_LETTERS_OF, (letter.seq,))] if for_all else None
    return excluded_groups(letter, groups, with_letters)


def _restrict_to_own_groups(tx: Transaction, seq: int) -> None:
    """Let the remaining imported letters of a message return only to their groups."""
    for _, id_, data in tx.execute(_LETTERS_OF, (seq,)).fetchall():
        if (attempts := _imported_attempts(data)) is not None:
            ended = [msgspec.structs.replace(each, ended_ms=each.started_ms) for each in attempts]
            tx.execute(_SET_ATTEMPTS, (msgspec.msgpack.encode(ended), id_))


class Redrive(Op, msgspec.Struct):
    """Replace dead letters with new messages that have the header `redriven-from`.

    The letters that several groups have of one message become one new message.
    `origins` has the header value for each of `dead_ids`. Result: `seqs`, the new seqs in the same
    order, with None for a dead letter that is missing or skipped; `skipped`, which pairs the seq
    of each skipped job with that of the call that holds its unique key; `excluded`, by new seq,
    the ids of the consumer groups for which the message is already settled.
    """

    queue: int
    dead_ids: list[int]
    origins: list[str]
    put_at: int
    seqs: list[int | None] = msgspec.field(default_factory=list)
    body: bytes | None = None  # replaces the stored body
    outdated_headers: list[str] = []  # are removed
    #: See `unique_holder`.
    prefetched: dict[int, bool] = {}
    is_last: job_queries.IsLastAttempt | None = None
    skipped: list[tuple[int, int]] = []
    excluded: dict[int, set[int]] = {}
    #: False if a gather repeats its children.
    by_operator: bool = False
    #: The names of failed waits and steps that each job repeats.
    reopen: tuple[str, ...] = ()
    #: The names of finished steps that each job repeats.
    repeat: tuple[str, ...] = ()
    #: Whether each job continues although its code has changed.
    accepts_changes: bool = False

    def changed_seqs(self) -> None:
        """Wake all watchers, because the parent of a redriven child counts one failure less."""

    def execute(self, tx: Transaction) -> None:
        self.seqs, self.skipped, self.excluded = [], [], {}
        stored: dict[int, int] = {}  # the new seq of each old one
        job_group = tx.catalogue.members.get(self.queue, {}).get(job_queries.JOB_GROUP)
        for dead_id, origin in zip(self.dead_ids, self.origins, strict=True):
            row = tx.execute(sql.DEAD_BY_ID, (dead_id, self.queue)).fetchone()
            if row is None:
                self.seqs.append(None)
                continue
            letter = DeadRow._make(row)
            for_all = is_for_all_groups(letter, tx.catalogue.groups)
            excluded = _excluded_groups(tx, letter, for_all=for_all)
            runs_job = job_group is None or job_group.id not in excluded
            holder = job_queries.holder_of_same_key(
                tx.connection, letter.seq, self.prefetched, self.is_last
            )
            if runs_job and holder is not None:
                self.seqs.append(None)
                self.skipped.append((letter.seq, holder))
                continue
            seq = stored[letter.seq] = stored.get(letter.seq) or self._store(tx, letter, origin)
            tx.execute(DEAD_DELETE, (dead_id, self.queue))
            self.excluded[seq] = self.excluded.get(seq, excluded) & excluded
            if for_all:
                _restrict_to_own_groups(tx, letter.seq)
            if runs_job:
                self._move_job(tx, letter, seq)
            self.seqs.append(seq)
        for seq, groups in self.excluded.items():
            for group in groups:
                times = (self.put_at, self.put_at, tx.closing_of(group))
                tx.execute(_EXCLUDE, (seq, group, tx.epoch, *times))

    def _store(self, tx: Transaction, letter: DeadRow, origin: str) -> int:
        """Insert the new message and return its seq."""
        body = letter.body if self.body is None else self.body
        headers = {} if letter.headers is None else _decode_headers(letter.headers)
        headers.pop(CANCELLED_HEADER, None)
        for name in self.outdated_headers:
            headers.pop(name, None)
        encoded = msgspec.msgpack.encode(headers | {REDRIVEN_FROM: origin})
        message = Stored(
            seq=tx.take_seqs(1),
            queue=self.queue,
            put_at=self.put_at,
            kind=letter.kind,
            crc=crc32(body, crc32(encoded)),
            priority=letter.priority,
            due=None,
            expires=None,
            key=letter.key,
            max_attempts=letter.max_attempts,
            headers=encoded,
            body=body,
        )
        tx.execute(sql.insert_rows(1), message)
        return message.seq

    def _move_job(self, tx: Transaction, letter: DeadRow, seq: int) -> None:
        """Continue a failed job under `seq`. Does nothing for another message."""
        resume = self.body is None  # step results are not valid for edited arguments
        if record_redrive(tx.connection, letter.seq, seq, self.put_at, resume=resume):
            move_failures(tx, letter, seq)
            redrive_parents(tx.connection, letter.seq, seq, by_operator=self.by_operator)
            redrive_journal(
                tx.connection, letter, seq, self.reopen, accepts_changes=self.accepts_changes
            )
            repeat_steps(tx.connection, seq, self.repeat)
            if letter.headers and (name := _decode_headers(letter.headers).get(SCHEDULE_HEADER)):
                add_run(tx, name, seq, self.put_at)


class PurgeDead(Op, msgspec.Struct):
    """Delete dead letters. Result: `removed`, their number."""

    queue: int
    dead_ids: list[int]
    removed: int = 0

    def execute(self, tx: Transaction) -> None:
        self.removed = 0
        tx.execute(
            "UPDATE schedule SET last_state='failed' WHERE last_seq IN (SELECT seq FROM dead "
            f"WHERE {among('id')} AND +queue=?)",
            (str(self.dead_ids), self.queue),
        )
        for dead_id in self.dead_ids:
            self.removed += tx.execute(DEAD_DELETE, (dead_id, self.queue)).rowcount
