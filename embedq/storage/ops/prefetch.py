"""Operations on prefetched deliveries."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from embedq.storage import statements as sql
from embedq.storage.database import Cursor
from embedq.storage.dialect import exists, greatest
from embedq.storage.ops.base import Op, Transaction

_IS_LAST: Final = (
    "attempt>=nullif(coalesce((SELECT max_attempts FROM msg WHERE msg.seq=delivery.seq),?),0) "
    "OR crashes+1>=nullif(?,0)"
)
_HAS_KEY: Final = exists("job_key WHERE job_key.seq=delivery.seq")
SET_STARTED: Final = (
    f"UPDATE delivery SET started={greatest('started', '?')} "
    "WHERE seq=? AND grp=? AND attempt=? AND ended IS NULL"
)


class Withhold(Op, msgspec.Struct):
    """Delete the open deliveries of `seqs` whose messages one more crash would dead-letter.

    `max_attempts` applies to messages without their own limit. A limit of 0 means unlimited.
    With `keys`, also delete those of jobs with a unique key. Result: `withheld`, their seqs.
    """

    group: int
    seqs: list[int]
    max_attempts: int
    max_crashes: int
    keys: bool
    withheld: set[int] = set()

    def execute(self, tx: Transaction) -> None:
        self.withheld = set()
        condition = f"{_IS_LAST} OR {_HAS_KEY}" if self.keys else _IS_LAST
        for size, part in sql.in_chunks(self.seqs):
            rows = (
                f"FROM delivery WHERE grp=? AND ended IS NULL AND ({condition}) "
                f"AND seq IN ({sql.placeholders(size)})"
            )
            values = [self.group, self.max_attempts, self.max_crashes, *part]
            tx.receive([tx.execute(f"SELECT seq {rows}", values)], self._add)
            tx.execute(f"DELETE {rows}", values)

    def _add(self, cursors: Iterable[Cursor]) -> None:
        self.withheld.update(seq for cursor in cursors for (seq,) in cursor)


class SetStarted(Op, msgspec.Struct):
    """Replace the time of an open delivery's claim with the later time of its handler's start."""

    group: int
    seq: int
    attempt: int
    started: int

    def execute(self, tx: Transaction) -> None:
        tx.execute(SET_STARTED, (self.started, self.seq, self.group, self.attempt))
