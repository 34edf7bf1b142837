"""Operations on consumer groups and offset groups."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import msgspec

from embedq.envelope.lifecycle import FINAL
from embedq.storage import statements as sql
from embedq.storage.database import Connection
from embedq.storage.dialect import NO_LIMIT, NOT_INDEXED, RETURNING_ID, among
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.read.ranges import Range, count_within, delivered
from embedq.storage.rows import EXCLUDED, GroupRow

GROUP_ADD = f"INSERT INTO consumer_group(queue,name,floor,settled) VALUES (?,?,?,?){RETURNING_ID}"
_IN_SPAN = f"FROM msg {NOT_INDEXED} WHERE seq>:after AND seq<=:upto AND queue=:queue"
_FIRST_AWAITED = f"SELECT seq {_IN_SPAN} AND {sql.AWAITED} ORDER BY seq LIMIT 1"
_LAST_SETTLED = (
    f"SELECT seq {_IN_SPAN} AND (seq<=:floor OR {sql.settled_by(':grp')}) "
    "ORDER BY seq DESC LIMIT 1"
)
_EXCLUDE_SETTLED = (
    "INSERT INTO delivery(seq,grp,attempt,epoch,counter,started,ended,outcome) "
    f"SELECT seq,:grp,0,:epoch,0,put_at,put_at,{EXCLUDED:d} {_IN_SPAN} "
    f"AND NOT {sql.awaited('g.id<>:grp')}"
)
#: The number of names of removed groups that are recorded for each queue.
REMOVED_NAMES_KEPT = 1000
_FORGET_OLD_NAMES = (
    "DELETE FROM meta WHERE key>:low AND key<:high AND value<=(SELECT value FROM meta "
    f"WHERE key>:low AND key<:high ORDER BY value DESC LIMIT 1 OFFSET {REMOVED_NAMES_KEPT})"
)


class DeclareGroup(Op, msgspec.Struct):
    """Create a group that starts after seq `floor`, unless it exists. Result: `row`.

    `marks` has the values of the new group's `meta` keys, by prefix. With `only_unsettled`, the
    group also skips the later messages that every other consumer group has settled.
    """

    queue: int
    name: str
    floor: int
    row: GroupRow | None = None
    spans: Sequence[Range] = ((0, 1 << 62),)  # contain all messages of the queue
    marks: dict[str, int] = {}
    only_unsettled: bool = False

    def execute(self, tx: Transaction) -> None:
        row = tx.catalogue.find_group(self.queue, self.name)
        if row is not None:
            self.row = replace(row)
            return
        settled = count_within(tx.connection, self.queue, self.spans, 0, self.floor)
        id_ = tx.execute(GROUP_ADD, (self.queue, self.name, self.floor, settled)).lastrowid
        assert id_ is not None  # noqa: S101  # an INSERT has a rowid
        if self.only_unsettled:
            settled += self._exclude_settled(tx, id_)
        tx.execute(sql.META_DELETE, (_removal_key(self.queue, self.name),))
        row = GroupRow(id_, self.queue, self.name, self.floor, settled)
        self.row = replace(row)
        tx.catalogue.add_group(row)
        tx.workflows.note_ended_between(self.queue, 0, self.floor)
        for prefix, value in self.marks.items():
            MarkGroup(id_, prefix, value).execute(tx)

    def _exclude_settled(self, tx: Transaction, group: int) -> int:
        values = {"queue": self.queue, "grp": group, "epoch": tx.epoch}
        windows = [{"after": max(low, self.floor), "upto": high} for low, high in self.spans]
        return sum(tx.execute(_EXCLUDE_SETTLED, values | each).rowcount for each in windows)


def first_awaited(db: Connection, queue: int, spans: Sequence[Range]) -> int | None:
    """Return the first seq in `spans` that a consumer group has not settled, or None."""
    for low, high in spans:
        values = {"after": low, "upto": high, "queue": queue}
        if rows := db.execute(_FIRST_AWAITED, values).fetchall():
            return int(rows[0][0])
    return None


def last_settled(
    db: Connection, queue: int, group: int, floor: int, spans: Sequence[Range]
) -> int:
    """Return the last seq in `spans` that a group has settled, or 0."""
    for low, high in reversed(spans):
        values = {"after": low, "upto": high, "queue": queue, "grp": group, "floor": floor}
        if rows := db.execute(_LAST_SETTLED, values).fetchall():
            return int(rows[0][0])
    return 0


def _removal_key(queue: int, name: str) -> str:
    return f"{sql.REMOVED_NAME}{queue}:{name}"


def _removal_keys(queue: int) -> dict[str, str]:
    """Return the bounds of a queue's keys. ";" is the character after ":"."""
    return {"low": _removal_key(queue, ""), "high": f"{sql.REMOVED_NAME}{queue};"}


def was_removed(db: Connection, queue: int, name: str) -> bool:
    """Return whether a queue's group of this name was removed, and not created again."""
    return bool(db.execute(sql.META_GET, (_removal_key(queue, name),)).fetchall())


def forget_removed_names(tx: Transaction, queue: int) -> None:
    """Delete the records of a queue's removed groups."""
    tx.execute("DELETE FROM meta WHERE key>:low AND key<:high", _removal_keys(queue))


class RecordRemovedName(Op, msgspec.Struct):
    """Record the name of a removed group. Above the limit, the oldest group's name is dropped."""

    queue: int
    group: int
    name: str

    def execute(self, tx: Transaction) -> None:
        tx.execute(sql.META_SET, (_removal_key(self.queue, self.name), self.group))
        tx.execute(_FORGET_OLD_NAMES, _removal_keys(self.queue))


class RecordHandled(Op, msgspec.Struct):
    """Record the highest stored seq that a queue's last group has settled before its removal."""

    queue: int
    seq: int

    def execute(self, tx: Transaction) -> None:
        tx.execute(sql.META_RAISE, (f"{sql.HANDLED}{self.queue}", self.seq))


class MarkGroup(Op, msgspec.Struct):
    """Set the `meta` key of an existing group that has `prefix`. The value 0 deletes it."""

    group: int
    prefix: str
    value: int

    def execute(self, tx: Transaction) -> None:
        key = f"{self.prefix}{self.group}"
        if self.value and self.group in tx.catalogue.groups:
            tx.execute(sql.META_SET, (key, self.value))
        else:
            tx.execute(sql.META_DELETE, (key,))


class DeleteDeliveries(Op, msgspec.Struct):
    """Delete a group's deliveries and step runs of those `seqs` that are not above its floor.

    While the group exists, the rows that record which redrives were withheld from it remain.
    """

    group: int
    seqs: list[int]

    def execute(self, tx: Transaction) -> None:
        group = tx.catalogue.groups.get(self.group)
        seqs = str([seq for seq in self.seqs if group is None or seq <= group.floor])
        own = f"WHERE {among('seq')} AND +grp=?"
        kept = "" if group is None else f" AND coalesce(outcome,0)<>{EXCLUDED:d}"
        tx.execute(f"DELETE FROM delivery {own}{kept}", (seqs, self.group))
        tx.execute(f"DELETE FROM step_run {own}", (seqs, self.group))


class RemoveGroup(Op, msgspec.Struct):
    """Delete a group with its limits. Its dead letters remain, and its id is never reused.

    With `seqs`, only their deliveries are deleted, and `meta` records that other rows remain. Use
    `PruneSettled` afterwards to delete the messages above `kept_upto` that only this group needed.
    """

    group: int
    seqs: list[int] | None = None
    kept_upto: int = 0

    def execute(self, tx: Transaction) -> None:
        seqs = self.seqs
        if seqs is None:
            seqs = delivered(tx.connection, self.group, 0, NO_LIMIT, NO_LIMIT)
            tx.execute(DELETE_USAGE, (self.group,))
        else:
            queue = tx.catalogue.groups[self.group].queue
            tx.execute(sql.META_SET, (f"{sql.REMOVED_GROUP}{self.group}", queue))
            MarkGroup(self.group, sql.KEPT_BACKLOG, self.kept_upto).execute(tx)
        delete_group(tx, self.group)
        tx.catalogue.remove_group(self.group)
        DeleteDeliveries(self.group, seqs).execute(tx)
        tx.workflows.version += 1  # its suspended jobs are waiting messages again


class ForgetRemoval(Op, msgspec.Struct):
    """Delete the `meta` keys of a removal that has finished."""

    group: int

    def execute(self, tx: Transaction) -> None:
        for prefix in (sql.REMOVED_GROUP, sql.KEPT_BACKLOG):
            MarkGroup(self.group, prefix, 0).execute(tx)


DELETE_USAGE = "DELETE FROM rate_usage WHERE grp=?"
GROUP_REMOVE = "DELETE FROM consumer_group WHERE id=?"


def delete_group(tx: Transaction, group: int) -> None:
    """Delete all rows of a group except its deliveries, step runs, rate usage and dead letters."""
    tx.execute(GROUP_REMOVE, (group,))
    tx.execute(sql.META_RAISE, ("deleted:group", group))
    marks = (sql.UNUSED, sql.SKIPPED, sql.SKIPPED_AT, sql.ATTEMPTS)
    for prefix in (sql.HELD, sql.FAILURES, *marks, "deleted:history:"):
        tx.execute(sql.META_DELETE, (f"{prefix}{group}",))


class SaveAttemptLimits(Op, msgspec.Struct):
    """Store the encoded attempt limits of a group, unless it has been deleted."""

    group: int
    encoded: str

    def execute(self, tx: Transaction) -> None:
        if self.group in tx.catalogue.groups:
            tx.execute(sql.META_SET_TEXT, (f"{sql.ATTEMPTS}{self.group}", self.encoded))


class MarkAttemptLimits(Op, msgspec.Struct):
    """Record the first epoch whose host stores attempt limits."""

    def execute(self, tx: Transaction) -> None:
        tx.execute(sql.META_ADD, (sql.ATTEMPTS_SINCE, tx.epoch))


SET_FLOOR = "UPDATE consumer_group SET floor=? WHERE id=?"
_IN_WINDOW = "seq>:after AND seq<=:upto AND +grp=:grp"
_SETTLED = f"FROM delivery WHERE {_IN_WINDOW} AND seq>:floor AND outcome>={FINAL:d}"
GROUP_REWIND = (
    f"DELETE FROM delivery WHERE {_IN_WINDOW} AND (seq<=:floor OR seq IN (SELECT seq {_SETTLED}))"
)
_REWIND_STEPS = (
    f"DELETE FROM step_run AS r WHERE {_IN_WINDOW} "
    "AND NOT EXISTS (SELECT 1 FROM delivery WHERE seq=r.seq AND grp=r.grp)"
)


class Rewind(Op, msgspec.Struct):
    """Make the stored messages from `seq` on that a group has settled deliverable again.

    Their delivery rows are deleted, so attempts restart at 1. Open deliveries, pending retries and
    dead letters are kept. Result: `restored`, the number of messages that are no longer settled.
    """

    group: int
    seq: int
    restored: int = 0
    spans: Sequence[Range] = ((0, 1 << 62),)  # contain all messages of the queue

    def execute(self, tx: Transaction) -> None:
        self.restored = 0
        group = tx.catalogue.groups.get(self.group)
        if group is None:
            return
        after = max(self.seq - 1, 0)
        self.restored = count_within(tx.connection, group.queue, self.spans, after, group.floor)
        for low, high in self.spans:
            if high > after:
                values = {"after": max(low, after), "upto": high, "grp": group.id}
                values["floor"] = group.floor
                self.restored += tx.execute(f"SELECT count(*) {_SETTLED}", values).fetchone()[0]
                tx.execute(GROUP_REWIND, values)
                tx.execute(_REWIND_STEPS, values)
        group.floor = min(group.floor, after)
        tx.execute(SET_FLOOR, (group.floor, group.id))


def group_mark(db: Connection, group: int, prefix: str) -> int:
    """Return the value that `MarkGroup` has stored, or 0."""
    rows = db.execute(sql.META_GET, (f"{prefix}{group}",)).fetchall()
    return int(rows[0][0]) if rows else 0


class MarkOffsetGroup(Op, msgspec.Struct):
    """Turn the group declared earlier in the batch into an offset group.

    An offset group has no deliveries. Its floor is the committed offset of a reader such as Spark,
    and later messages are kept for up to `hold_ms` (0: indefinitely).
    """

    declared: DeclareGroup
    hold_ms: int

    def execute(self, tx: Transaction) -> None:
        row = self.declared.row
        if row is None:
            return
        tx.execute(sql.META_SET, (f"{sql.HELD}{row.id}", self.hold_ms))
        known = tx.catalogue.groups[row.id]
        known.hold_ms = self.hold_ms
        self.declared.row = replace(known)


class AdvanceOffset(Op, msgspec.Struct):
    """Advance an offset group to `floor`. A lower value is ignored.

    The queue must have no message between the group's current floor and `after`.
    Without retention, messages that every group has settled are deleted. Result: `passed`, the
    number of messages in the range; `removed`, the number deleted.
    """

    group: int
    floor: int
    after: int = 0
    passed: int = 0
    removed: int = 0

    def execute(self, tx: Transaction) -> None:
        self.passed = self.removed = 0
        group = tx.catalogue.groups.get(self.group)
        if group is None or self.floor <= group.floor:
            return
        window = (max(group.floor, self.after), self.floor)
        (self.passed,) = tx.execute(sql.TALLY_FLOOR, (*window, group.queue)).fetchone()
        tx.execute(SET_FLOOR, (self.floor, self.group))
        if tx.catalogue.queues[group.queue].policy.retain_ms is None:
            self.removed = tx.execute(sql.COLLECT_MESSAGES, (group.queue, *window)).rowcount
            if self.removed:
                tx.execute(sql.COLLECT_DELIVERIES, window)
                tx.workflows.note_ended_between(group.queue, *window)
        group.floor = self.floor
