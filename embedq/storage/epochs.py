"""Records the positions at which each host began, so that a reader can detect a restore.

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
_KEPT: Final = 1000
_GET: Final = f"SELECT {META_BLOB} FROM meta WHERE key='epoch_starts'"
_SET: Final = replace("meta", "key", f"key,{META_BLOB}", "VALUES ('epoch_starts',?)")


class EpochStart(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """For each kind of row, a position that the epoch's rows exceed and earlier rows do not."""

    id: int
    messages: int
    history: int
    dead: int


_decode = msgspec.msgpack.Decoder(list[EpochStart]).decode


def epoch_starts(db: Connection) -> list[EpochStart]:
    """Return the most recent epochs, oldest first, or none if the record is missing or damaged."""
    (value,) = db.execute(_GET).fetchone() or (b"",)
    try:
        return _decode(value)
    except (TypeError, msgspec.MsgspecError):
        return []


def record_start(db: Connection, epoch: int, last_seq: int) -> None:
    """Add an epoch. Must run in the transaction that starts it."""
    starts = epoch_starts(db)
    id_ = max(round(SystemClock.time() * 1e6), starts[-1].id + 1 if starts else 1)
    (dead,) = db.execute(LAST_DEAD_ID).fetchone() or (0,)
    starts.append(EpochStart(id_, last_seq, epoch << CLOSING_SHIFT, dead))
    db.execute(_SET, (msgspec.msgpack.encode(starts[-_KEPT:]),))
