"""Operations that create, change and delete queues."""

from __future__ import annotations

from dataclasses import replace

import msgspec

from embedq.policy import QueuePolicy
from embedq.storage import dialect, statements as sql
from embedq.storage.dialect import META_TEXT, RETURNING_ID, among_selected, greatest
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.groups import DELETE_USAGE, delete_group, forget_removed_names
from embedq.storage.ops.jobs import delete_jobs_of_queue
from embedq.storage.read.job_cleanup import keeps_keys
from embedq.storage.read.ranges import Range, encode_gaps
from embedq.storage.read.scan import DEBOUNCED
from embedq.storage.rows import QueueRow

_HIGHEST_ID = greatest(
    "coalesce((SELECT max(id) FROM queue),0)",
    "coalesce((SELECT CAST(value AS BIGINT) FROM meta WHERE key='deleted:queue'),0)",
)
#: Does not reuse the id of a deleted queue.
QUEUE_ADD = (
    f"INSERT INTO queue(id,name,policy,retained,last) VALUES (1+{_HIGHEST_ID},?,?,?,?)"
    f"{RETURNING_ID}"
)
QUEUE_SET = "UPDATE queue SET policy=?,retained=? WHERE id=?"


class DeclareQueue(Op, msgspec.Struct):
    """Create a queue or update its settings. Result: `row`."""

    name: str
    policy: QueuePolicy
    row: QueueRow | None = None

    def execute(self, tx: Transaction) -> None:
        policy: QueuePolicy = self.policy
        text = policy.encode().decode()
        retained = int(policy.retain_ms is not None)
        row = tx.catalogue.queues_by_name.get(self.name)
        if row is not None:
            tx.execute(QUEUE_SET, (text, retained, row.id))
            row.policy = policy
        else:
            id_ = tx.execute(QUEUE_ADD, (self.name, text, retained, 0)).lastrowid
            assert id_ is not None  # noqa: S101  # an INSERT has a rowid
            row = QueueRow(id_, self.name, policy, False, 0, 0, 0)
        self.row = replace(row)  # a copy, so that the caller cannot modify the cache
        tx.catalogue.set_queue(row)


QUEUE_DEFAULTS_KEY = "queue_defaults"


class SaveQueueDefaults(Op, msgspec.Struct):
    """Store the encoded `QueueDefaults`."""

    encoded: str

    def execute(self, tx: Transaction) -> None:
        statement = dialect.replace("meta", "key", f"key,{META_TEXT}")
        tx.execute(statement, (QUEUE_DEFAULTS_KEY, self.encoded))


QUEUE_PAUSE = "UPDATE queue SET paused=? WHERE id=?"


class Pause(Op, msgspec.Struct):
    """Set or clear the paused flag of a queue."""

    queue: int
    paused: bool

    def execute(self, tx: Transaction) -> None:
        tx.execute(QUEUE_PAUSE, (int(self.paused), self.queue))
        tx.catalogue.queues[self.queue].paused = self.paused


_MESSAGES = "FROM msg WHERE queue=? AND seq>? AND seq<=?"


class DeleteQueue(Op, msgspec.Struct):
    """Delete a queue with its groups and dead letters, and its messages and jobs in (after, upto].

    The queue's id is not reused, because other processes may have cached it. The operation can be
    repeated. Result: `removed`, the number of deleted messages.

    If it `keeps_keys`, its dedup keys remain until they expire, because its jobs may have moved.
    """

    queue: int
    after: int
    upto: int
    removed: int = 0

    def execute(self, tx: Transaction) -> None:
        window = (self.queue, self.after, self.upto)
        of_queue = among_selected("seq", f"SELECT seq {_MESSAGES}")
        for table in ("delivery", "step_run"):
            tx.execute(f"DELETE FROM {table} WHERE {of_queue}", window)
        self.removed = tx.execute(f"DELETE {_MESSAGES}", window).rowcount
        if keeps_keys(tx.connection, self.queue):
            tx.execute(sql.META_KEEP_KEYS, (self.queue,))
        tx.execute(sql.META_PRUNE_KEPT_KEYS)
        if (self.queue,) not in tx.execute(sql.META_KEPT_KEYS).fetchall():
            tx.execute("DELETE FROM dedup WHERE queue=?", (self.queue,))
        for table in ("dead", "stage", "sink", "job_key", "queue_history"):
            tx.execute(f"DELETE FROM {table} WHERE queue=?", (self.queue,))
        for group in tx.catalogue.members.get(self.queue, {}).values():
            delete_group(tx, group.id)
            tx.execute(DELETE_USAGE, (group.id,))
        forget_removed_names(tx, self.queue)
        tx.workflows.note_ended_between(*window)
        tx.workflows.flush()  # before the waits of the queue's jobs are deleted
        delete_jobs_of_queue(tx, *window)
        for prefix in ("deleted:messages:", DEBOUNCED, sql.HANDLED):
            tx.execute(sql.META_DELETE, (f"{prefix}{self.queue}",))
        tx.execute("DELETE FROM queue WHERE id=?", (self.queue,))
        tx.execute(sql.META_RAISE, ("deleted:queue", self.queue))
        tx.catalogue.remove_queue(self.queue)


QUEUE_SAVE = "UPDATE queue SET stored=?,dead=?,last=? WHERE id=?"
GROUP_SAVE = f"UPDATE consumer_group SET floor={greatest('floor', '?')},settled=? WHERE id=?"


class SaveState(Op, msgspec.Struct):
    """Save counts, floors and highest seqs, so that the next host need not recompute them.

    `queues` has (id, stored, dead, last) and `groups` has (id, floor, settled). Floors are never
    lowered. `exact` marks the counts as valid until the next commit. `cleanups` has entries for
    `meta`.
    """

    queues: list[tuple[int, int, int, int]]
    groups: list[tuple[int, int, int]]
    exact: bool
    cleanups: dict[str, int] = {}

    def execute(self, tx: Transaction) -> None:
        for id_, stored, dead, last in self.queues:
            tx.execute(QUEUE_SAVE, (stored, dead, last, id_))
        for id_, floor, settled in self.groups:
            group = tx.catalogue.groups[id_]
            tx.execute(GROUP_SAVE, (floor, settled, id_))
            group.floor, group.settled = max(group.floor, floor), settled
        for entry in self.cleanups.items():
            tx.execute(sql.META_SET, entry)


class SaveGaps(Op, msgspec.Struct):
    """Store, by queue id, ranges of seqs in which the queue has no messages."""

    gaps: dict[int, list[Range]]

    def execute(self, tx: Transaction) -> None:
        # A failed commit can take seqs beyond the reserved ones, which the next host uses again.
        (reserved,) = tx.execute(sql.META_GET, ("seq_reserved",)).fetchone()
        for queue, gaps in self.gaps.items():
            value = encode_gaps(
                [(low, min(high, reserved)) for low, high in gaps if low < reserved]
            )
            tx.execute("UPDATE queue SET gaps=? WHERE id=?", (value, queue))
        tx.execute(sql.META_DELETE, ("queue_floors",))  # written by release 0.2.0
