"""Records the positions at which each host began, so that others can detect a restore.

A restored database can assign the same seqs, closing numbers and dead-letter numbers again, and
also the same epoch numbers. An epoch is therefore identified by its start time in microseconds.
"""

from __future__ import annotations

from typing import Final

import msgspec

from embedq.clock import SystemClock
from embedq.storage.database import Connection
from embedq.storage.dialect import META_BLOB, either, replace

#: The bit offset of the epoch in `delivery.closed`.
CLOSING_SHIFT: Final = 40
LAST_DEAD_ID: Final = either(
    "SELECT seq FROM sqlite_sequence WHERE name='dead'",
    "SELECT last_value FROM dead_id_seq WHERE is_called",
)
#: PostgreSQL needs no record, because it skips the ids that it may have lost.
_LAST_QUEUE_AND_GROUP: Final = either(
    "SELECT max((SELECT coalesce(max(id),0) FROM queue),"
    "coalesce((SELECT CAST(value AS INTEGER) FROM meta WHERE key='deleted:queue'),0)),"
    "coalesce((SELECT CAST(seq AS INTEGER) FROM sqlite_sequence WHERE name='consumer_group'),0)",
    "SELECT -1,-1",
)
_KEPT: Final = 1000
_GET: Final = f"SELECT {META_BLOB} FROM meta WHERE key='epoch_starts'"
_SET: Final = replace("meta", "key", f"key,{META_BLOB}", "VALUES ('epoch_starts',?)")


class EpochStart(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """For each kind of row, a position that the epoch's rows exceed and earlier rows do not."""

    id: int
    messages: int
    history: int
    dead: int
    #: These two are -1 if unknown. Stored data up to 0.8.0 lacks them in all records.
    queues: int = -1
    groups: int = -1


_decode = msgspec.msgpack.Decoder(list[EpochStart]).decode


def epoch_starts(db: Connection) -> list[EpochStart]:
    """Return the most recent epochs, oldest first, or none if the record is missing or damaged."""
    (value,) = db.execute(_GET).fetchone() or (b"",)
    try:
        return _decode(value)
    except (TypeError, msgspec.MsgspecError):
        return []


def record_start(db: Connection, epoch: int, last_seq: int) -> list[EpochStart]:
    """Add an epoch, and return the recent ones. Must run in the transaction that starts it."""
    starts = epoch_starts(db)
    id_ = max(round(SystemClock.time() * 1e6), starts[-1].id + 1 if starts else 1)
    (dead,) = db.execute(LAST_DEAD_ID).fetchone() or (0,)
    queues, groups = db.execute(_LAST_QUEUE_AND_GROUP).fetchone()
    starts.append(EpochStart(id_, last_seq, epoch << CLOSING_SHIFT, dead, queues, groups))
    db.execute(_SET, (msgspec.msgpack.encode(starts[-_KEPT:]),))
    return starts


def find_restore(
    starts: list[EpochStart], epoch_id: int, queue: int, group: int, seq: int
) -> tuple[int, int] | None:
    """Return None if the database has had an epoch, and had issued these ids by its end.

    Otherwise, it was restored. Return the highest queue id and group id of the backup.
    """
    if starts[-1].id == epoch_id:
        return None
    end = next((each for each in starts if each.id > epoch_id and each.queues >= 0), starts[-1])
    has_ids = queue <= end.queues and group <= end.groups and seq <= end.messages
    if has_ids and any(each.id == epoch_id for each in starts):
        return None
    return end.queues, end.groups
