"""Tell retained messages from those that are still to be processed."""

from __future__ import annotations

from typing import Final

from embedq.envelope.lifecycle import FINAL
from embedq.storage.database import Connection
from embedq.storage.dialect import NOT_INDEXED, among, exists

_WINDOW: Final = 5_000
_SETTLED_BY = f"delivery d WHERE d.seq=msg.seq AND d.outcome>={FINAL:d}"
#: A group has also settled the messages up to its floor. An offset group has no deliveries.
_SETTLED: Final = f"""
SELECT seq, {exists(_SETTLED_BY)} AND NOT EXISTS (
  SELECT 1 FROM consumer_group g WHERE g.queue=msg.queue AND g.floor<msg.seq
    AND NOT {among("g.id", ":offset_groups")}
    AND NOT {exists(f"{_SETTLED_BY} AND d.grp=g.id")})
FROM msg {NOT_INDEXED} WHERE queue=:queue AND seq>=:seq AND seq<:seq+{_WINDOW}
"""


def settled_from(
    db: Connection, queue: int, seq: int, offset_groups: list[int]
) -> dict[int, bool]:
    """Return, for the next messages from `seq`, whether every consumer group has settled them."""
    values = {"queue": queue, "seq": seq, "offset_groups": str(offset_groups)}
    return {found: bool(settled) for found, settled in db.execute(_SETTLED, values)}
