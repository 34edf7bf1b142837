"""Operations that store and delete messages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Final, cast

import msgspec

from embedq.errors import StoreCorrupt
from embedq.storage import statements as sql
from embedq.storage.database import Connection, Cursor
from embedq.storage.dialect import json_list, listed, lookup
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.debounce import find_replaceable, link_older_calls, replace_waiting
from embedq.storage.read import jobs as job_queries
from embedq.storage.rows import Row
from embedq.storage.statements import UNSETTLED, placeholders

_APPENDED_ROWS: Final = 500
#: Lets SQLite continue from the highest seq, which saves a lookup per row. OR FAIL avoids a
#: statement journal; after an error, the whole transaction is rolled back anyway.
APPEND_PLAIN: Final = (
    "INSERT OR FAIL INTO msg(queue,put_at,kind,crc,body) "
    f"SELECT ?,?,?,column1,column2 FROM (VALUES {','.join(['(?,?)'] * _APPENDED_ROWS)})"
)


class PutPlain(Op, msgspec.Struct, eq=False):
    """Store plain messages, which have only a body and a kind, in order.

    `items` alternates crc and body. Result: `first`, the first of their consecutive seqs.
    `uses_reserve` marks a put of running work, which a low disk refuses later than new input.
    """

    queue: int
    put_at: int
    kind: int
    items: list[int | bytes]
    count: int
    uses_reserve: bool = False
    first: int = 0

    def body_size(self, position: int) -> int:
        """Return the size of the body at an index of the put."""
        return len(cast("bytes", self.items[2 * position + 1]))

    def execute(self, tx: Transaction) -> None:
        """Insert plain messages with multi-row statements."""
        self.first = first = tx.take_seqs(self.count)
        head = (self.queue, self.put_at, self.kind)
        numbered = self.count
        if tx.has_rowids:
            numbered = min(numbered, numbered % _APPENDED_ROWS or _APPENDED_ROWS)
        for start, size in sql.split_rows(numbered):
            items = self.items[2 * start : 2 * (start + size)]
            tx.execute(sql.insert_plain(size), (first + start, *head, *items))
        for start in range(numbered, self.count, _APPENDED_ROWS):
            end = start + _APPENDED_ROWS
            last = tx.execute(APPEND_PLAIN, (*head, *self.items[2 * start : 2 * end])).lastrowid
            if last != first + end - 1:
                raise StoreCorrupt(
                    f"a new message got seq {last} instead of {first + end - 1}, because the "
                    "database contains a seq that this host has not assigned"
                )


DEDUP_FIND = "SELECT seq FROM dedup WHERE queue=? AND key=? AND expires>?"
DEDUP_EXTEND = "UPDATE dedup SET expires=? WHERE queue=? AND key=? AND expires<?"
DEDUP_SET = (
    "INSERT INTO dedup(queue,key,seq,expires) VALUES (?,?,?,?) "
    "ON CONFLICT(queue,key) DO UPDATE SET seq=excluded.seq, expires=excluded.expires"
)
DEDUP_IN_RANGE = "SELECT seq,key FROM dedup WHERE queue=? AND key>? AND key<?"
DEDUP_DELETE = "DELETE FROM dedup WHERE queue=? AND key=?"
DEDUP_RENAME = "UPDATE dedup SET key=? WHERE queue=? AND key=?"
_JOB_QUEUES: Final = "SELECT id FROM queue WHERE is_job OR id=:queue"
#: A queue that is deleted and created again starts without keys.
_DELETED_QUEUES: Final = (
    f"{sql.META_KEPT_KEYS} "
    f"AND key<>'{sql.KEPT_KEYS}'||value||':'||(SELECT name FROM queue WHERE id=:queue)"
)
DEDUP_FIND_IN_JOB_QUEUES = (
    f"SELECT d.seq FROM ({_JOB_QUEUES} UNION ALL {_DELETED_QUEUES}) q "
    + lookup("dedup d", "d.queue=q.id AND d.key=:key AND d.expires>:now")
)
QUEUES_WITH_UNIQUE_KEY = f"SELECT q.id FROM ({_JOB_QUEUES}) q " + lookup(
    "job_key k", "k.queue=q.id AND k.key=:key"
)


class PutRows(Op, msgspec.Struct, eq=False):
    """Store messages with options in order, skipping those whose dedup or unique key is held.

    Keys are separate for each queue. A key that is both the dedup key and the unique key of a row
    is an idempotency key, which all job queues share, because a job can move to another queue.

    Result: `seqs` has one seq per row (the original's for a duplicate), and `stored` has the
    indexes of the inserted rows. `replaced` has the new content of debounced calls, by seq.
    """

    queue: int
    put_at: int
    rows: Sequence[Row]
    #: See `PutPlain`.
    uses_reserve: bool = False
    #: See `unique_holder` and `replace_waiting`.
    prefetched: dict[int, bool] = {}
    is_last: job_queries.IsLastAttempt | None = None
    is_leased: Callable[[int], bool] = lambda _: False
    #: The seqs of the enqueuing calls, by their id and their own unique key.
    callers: dict[tuple[str | None, str | None], int] = {}
    seqs: list[int] = []
    stored: list[int] = []
    replaced: dict[int, Row] = {}
    #: The replaced calls that a stream may have read.
    streamed: set[int] = set()
    #: The seqs that `count_held` has found.
    holders: Sequence[int] = ()

    def changed_seqs(self) -> list[int]:
        """Return the debounced calls, which are delayed again."""
        return list(self.replaced)

    def body_size(self, position: int) -> int:
        """Return the size of the body at an index of the put."""
        return len(self.rows[position].body)

    def execute(self, tx: Transaction) -> None:
        self.seqs, self.stored, self.replaced = [], [], {}
        flat: list[object] = []
        unique: dict[str, int] = {}  # the keys of earlier rows, which may not be inserted yet
        for position, row in enumerate(self.rows):
            known = None if row.dedup_key is None else self._original(tx.connection, row)
            predecessor = None
            if known is None and (key := row.unique_key) and key != row.dedup_key:
                if row.max_delay_ms is None:
                    known = unique.get(key)
                    if known is None:
                        known, predecessor = self._holder_or_predecessor(tx.connection, row, key)
                else:
                    known = self._debounce(tx, row, flat if key in unique else [])
            if known is not None:
                self.seqs.append(known)
                continue
            seq = tx.take_seqs(1)
            if row.dedup_key is not None:
                tx.execute(DEDUP_SET, (self.queue, row.dedup_key, seq, row.dedup_until))
            if row.unique_key is not None:
                if row.max_delay_ms is not None:
                    link_older_calls(tx, self.queue, row.unique_key, seq)
                unique[row.unique_key] = seq
                tx.execute(
                    "INSERT INTO job_key(seq,queue,key,until_start,predecessor) "
                    "VALUES (?,?,?,?,?)",
                    (seq, self.queue, row.unique_key, row.unique_until_start, predecessor),
                )
            self.seqs.append(seq)
            self.stored.append(position)
            flat += (seq, self.queue, self.put_at, *row[:9])
        _insert_rows(tx, flat)

    def caller_of(self, row: Row) -> int | None:
        """Return the seq of the call that enqueues `row`, if both have the same unique key."""
        return self.callers.get((row.enqueued_by, row.unique_key))

    def count_held(self, db: Connection) -> int:
        """Return how many of the rows are duplicates of stored messages, or would replace one."""
        self.holders = [seq for row in self.rows if (seq := self._holder(db, row)) is not None]
        return len(self.holders)

    def _original(self, db: Connection, row: Row) -> int | None:
        """Return the seq of the message that was put with the dedup key of `row`."""
        key, now = row.dedup_key, self.put_at
        if key is None or key != row.unique_key:
            found = db.execute(DEDUP_FIND, (self.queue, key, now)).fetchall()
            return found[0][0] if found else None
        values = {"queue": self.queue, "key": key, "now": now}
        if found := db.execute(DEDUP_FIND_IN_JOB_QUEUES, values).fetchall():
            return int(max(found)[0])
        for (queue,) in db.execute(QUEUES_WITH_UNIQUE_KEY, values).fetchall():
            if holder := job_queries.unique_holder(db, queue, key, self.prefetched, self.is_last):
                return holder
        return None

    def _holder(self, db: Connection, row: Row) -> int | None:
        queue, now = self.queue, self.put_at
        if row.dedup_key and (original := self._original(db, row)):
            return original
        if row.unique_key is None:
            return None
        if row.max_delay_ms is None:
            return self._holder_or_predecessor(db, row, row.unique_key)[0]
        found = find_replaceable(db, queue, row, now, self.is_leased)
        return None if found is None else found[0]

    def _holder_or_predecessor(
        self, db: Connection, row: Row, key: str
    ) -> tuple[int | None, int | None]:
        """Return the call of which `row` is a duplicate, and the call that it must follow."""
        holder = job_queries.unique_holder(db, self.queue, key, self.prefetched, self.is_last)
        if (caller := self.caller_of(row)) is None:
            return holder, None
        if holder == caller:
            return None, caller
        if holder is None and job_queries.is_cancelled_holder(db, caller):
            return caller, None  # its function is still running, but must not continue the chain
        return holder, None

    def _debounce(self, tx: Transaction, row: Row, pending: list[object]) -> int | None:
        """Insert the `pending` rows, then return the seq of the call that `row` has replaced."""
        _insert_rows(tx, pending)
        found = replace_waiting(tx, self.queue, row, self.put_at, self.is_leased)
        if found is None:
            return None
        seq, self.replaced[seq], precedes_mark = found
        if precedes_mark:
            self.streamed.add(seq)
        return seq


def _insert_rows(tx: Transaction, flat: list[object]) -> None:
    for start, size in sql.split_rows(len(flat) // 12):
        tx.execute(sql.insert_rows(size), flat[12 * start : 12 * (start + size)])
    flat.clear()


class JoinRows(PutRows):
    """Concatenate the results of earlier puts in the same commit. It stores nothing itself."""

    puts: Sequence[PutRows] = ()

    def execute(self, tx: Transaction) -> None:  # noqa: ARG002
        self.seqs, self.stored = [], []
        for put in self.puts:
            self.stored += [len(self.seqs) + position for position in put.stored]
            self.seqs += put.seqs


SET_EXPIRY = "UPDATE msg SET expires=? WHERE seq=? AND queue=?"


class ExtendDedupKeys(Op, msgspec.Struct):
    """Postpone the expiry of dedup keys. Result: `extended`, the indexes of the changed keys."""

    queue: int
    keys: list[tuple[str, int]]
    extended: Sequence[int] = ()

    def execute(self, tx: Transaction) -> None:
        self.extended = [
            index
            for index, (key, expires) in enumerate(self.keys)
            if tx.execute(DEDUP_EXTEND, (expires, self.queue, key, expires)).rowcount
        ]


class KeepLatestFileKeys(Op, msgspec.Struct):
    """Delete the dedup keys of each watched path, except that of its latest message.

    A key has the form `file:PATH:CONTENT`. For each file, `keys` has the key of its current
    content and two keys that are renamed to it: the one that releases up to 0.10.0 stored, if the
    path has no other, and the one that `RenameFileKeys` stored when this same file was removed.
    """

    queue: int
    keys: list[tuple[str, str, str]]

    def execute(self, tx: Transaction) -> None:
        for key, legacy_key, removed_key in self.keys:
            stored = _keys_of_path(tx, self.queue, key)
            if not stored:
                tx.execute(DEDUP_RENAME, (key, self.queue, legacy_key))
            for _, earlier in stored[:-1]:
                tx.execute(DEDUP_DELETE, (self.queue, earlier))
            if stored and stored[-1][1] == removed_key:
                tx.execute(DEDUP_RENAME, (key, self.queue, removed_key))


class RenameFileKeys(Op, msgspec.Struct):
    """Rename the dedup keys of removed files, so that their content can be put again.

    `keys` has each key, the seq of its message and its new name. A key that refers to another
    message is unchanged, because another process has already put the next file.
    """

    queue: int
    keys: list[tuple[str, int, str]]

    def execute(self, tx: Transaction) -> None:
        for key, seq, removed_key in self.keys:
            seqs = {name: each for each, name in _keys_of_path(tx, self.queue, key)}
            if seqs.get(key) == seq:
                tx.execute(DEDUP_DELETE, (self.queue, removed_key))
                tx.execute(DEDUP_RENAME, (removed_key, self.queue, key))


def _keys_of_path(tx: Transaction, queue: int, key: str) -> list[tuple[int, str]]:
    """Return the seqs and keys that are stored for the path of a file's key, oldest first."""
    path = key.rpartition(":")[0]
    bounds = (f"{path}:", f"{path};")  # ";" follows ":"
    return sorted(tx.execute(DEDUP_IN_RANGE, (queue, *bounds)).fetchall())


class SetExpiry(Op, msgspec.Struct):
    """Change a message's expiry time for all groups. None means that it never expires.

    Protocols use it to requeue with a new TTL. Result: `found`, whether the message exists.
    """

    queue: int
    seq: int
    expires: int | None
    found: bool = False

    def execute(self, tx: Transaction) -> None:
        self.found = tx.execute(SET_EXPIRY, (self.expires, self.seq, self.queue)).rowcount > 0


_PRESENT: Final = (
    f"SELECT {json_list('seq')} FROM {listed()} {lookup('msg', 'seq=value')} WHERE +queue=?"
)


class Cancel(Op, msgspec.Struct):
    """Delete messages in any state for all groups. Result: `removed`, the deleted seqs."""

    queue: int
    seqs: list[int]
    removed: list[int] = msgspec.field(default_factory=list)

    def execute(self, tx: Transaction) -> None:
        (found,) = tx.execute(_PRESENT, (str(self.seqs), self.queue)).fetchone()
        self.removed = msgspec.json.decode(found)
        if self.removed:
            delete_messages(tx, self.removed)
            if self.queue in tx.workflows.queues:
                tx.workflows.note_ended(self.removed)


@cache
def delete_messages_in(size: int) -> str:
    """Delete messages by seq."""
    return f"DELETE FROM msg WHERE seq IN ({placeholders(size)})"


@cache
def delete_deliveries_in(size: int) -> str:
    """Delete all deliveries of the given messages."""
    return f"DELETE FROM delivery WHERE seq IN ({placeholders(size)})"


#: Deleting consecutive seqs by range uses 10-15% less CPU than an IN list.
DELETE_MESSAGES_BETWEEN = "DELETE FROM msg WHERE seq BETWEEN ? AND ?"
DELETE_DELIVERIES_BETWEEN = "DELETE FROM delivery WHERE seq BETWEEN ? AND ?"


def delete_messages(tx: Transaction, seqs: list[int]) -> int:
    """Delete messages and their deliveries. Return the number of messages deleted."""
    return sum(cursor.rowcount for cursor in request_deletion(tx, seqs))


def request_deletion(tx: Transaction, seqs: list[int]) -> list[Cursor]:
    """Like `delete_messages`, but return the cursors that count the messages."""
    if sql.is_run(seqs):
        ends = (seqs[0], seqs[-1])
        tx.execute(DELETE_DELIVERIES_BETWEEN, ends)
        return [tx.execute(DELETE_MESSAGES_BETWEEN, ends)]
    cursors = []
    for size, part in sql.in_chunks(seqs):
        cursors.append(tx.execute(delete_messages_in(size), part))
        tx.execute(delete_deliveries_in(size), part)
    return cursors


@cache
def delete_settled_in(size: int) -> str:
    """Delete the given messages if every group has settled them."""
    return f"DELETE FROM msg WHERE seq IN ({placeholders(size)}) AND NOT {UNSETTLED}"


def delete_settled(tx: Transaction, seqs: list[int]) -> int:
    """Delete those of the messages that every group has settled, and return their number."""
    removed = 0
    for size, part in sql.in_chunks(seqs):
        deleted = tx.execute(delete_settled_in(size), part).rowcount
        if deleted:
            tx.execute(sql.delete_orphaned_deliveries(size), part)
        removed += deleted
    return removed
