"""Find the waiting message that has been due for the longest time.

A message is due at its put time, at the end of its delay, or at the time of its next attempt.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from embedq.envelope.lifecycle import FINAL
from embedq.storage.database import Connection
from embedq.storage.dialect import NOT_INDEXED, among, exists
from embedq.storage.read.ranges import Range

#: A put can commit after its due time, so the cursor stays this many ms behind the clock.
_COMMIT_LAG_MS: Final = 5_000

_FLOOR: Final = "SELECT floor FROM consumer_group WHERE id=?"
#: Unsettled messages without a scheduled retry: the sort key, the due time, whether leased, and
#: whether any host has left its delivery open.
_CANDIDATES: Final = f"""
SELECT {{key}}, coalesce(d.ended,d.started,m.due,m.put_at),
  d.ended IS NULL AND d.epoch=:epoch AS leased, d.ended IS NULL AND d.seq IS NOT NULL AS is_open
FROM msg m {{index}} LEFT JOIN delivery d ON d.seq=m.seq AND d.grp=:grp
  AND d.attempt=(SELECT max(attempt) FROM delivery WHERE seq=m.seq AND grp=:grp)
WHERE m.queue=:queue AND {{condition}} AND d.due IS NULL
  AND NOT {exists(f"delivery WHERE seq=m.seq AND grp=:grp AND outcome>={FINAL:d}")}
ORDER BY 1
"""
_UNDELAYED: Final = _CANDIDATES.format(
    key="m.seq", index=NOT_INDEXED, condition="m.seq>:low AND m.seq<=:high AND m.due IS NULL"
)
_DELAYED: Final = _CANDIDATES.format(
    key="m.due", index="", condition="m.due>=:low AND m.due<=:now AND +m.seq>:floor"
)
_LISTED: Final = _CANDIDATES.format(
    key="m.seq",
    index=NOT_INDEXED,
    condition=f"{among('m.seq', ':seqs')} AND m.seq>:floor",
)
_RETRIES: Final = "SELECT min(due) FROM delivery WHERE grp=:grp AND due>=0 AND due<=:now"
#: A negative `due` is a position at the tail; see `storage.tail`.
_TAIL: Final = (
    "SELECT coalesce(ended,started) FROM delivery WHERE grp=:grp AND due<0 ORDER BY due LIMIT 1"
)


class Cursor(NamedTuple):
    """Where the next search starts: after this seq, and for delayed messages at this due time."""

    seq: int = 0
    due: int = 0


def earliest_due(
    db: Connection,
    queue: int,
    group: int | None,
    spans: Iterable[Range],
    *,
    now: int,
    epoch: int | None,
    cursor: Cursor = Cursor(),  # noqa: B008  # immutable
    requeued: Sequence[int] = (),
) -> tuple[int | None, Cursor]:
    """Return the earliest due time up to `now` of a waiting message, and the next cursor.

    Args:
        db: A snapshot.
        queue: The queue id.
        group: The group id, or None if the queue has no groups.
        spans: Ranges that contain the queue's unsettled messages.
        now: The time in ms.
        epoch: The epoch of the running host, whose open deliveries are leases, or None.
        cursor: The result of the previous search, unless the group has moved back since.
        requeued: Messages that may have become ready again behind the cursor.
    """
    (floor,) = db.execute(_FLOOR, (group,)).fetchone() or (0,)
    values = {"queue": queue, "grp": group, "floor": floor, "now": now, "epoch": epoch}
    seq, first_seq, undelayed = max(cursor.seq, floor), None, None
    for low, high in spans:
        if high > seq and undelayed is None:
            span = {**values, "low": max(low, seq), "high": high}
            key, undelayed = _first_waiting(db, _UNDELAYED, span)
            seq, first_seq = high, first_seq or key
    committed = now - _COMMIT_LAG_MS
    first_due, delayed = _first_waiting(
        db, _DELAYED, {**values, "low": min(cursor.due, committed)}
    )
    times = [undelayed, delayed]
    times += [row[0] for query in (_RETRIES, _TAIL) for row in db.execute(query, values)]
    if requeued:
        rows = db.execute(_LISTED, {**values, "seqs": json.dumps(requeued)})
        times += [due for _, due, leased, _ in rows if not leased]
    following = Cursor(first_seq - 1 if first_seq else seq, min(first_due or now, committed))
    return min((each for each in times if each is not None), default=None), following


def _first_waiting(
    db: Connection, query: str, values: dict[str, int | None]
) -> tuple[int | None, int | None]:
    """Return the sort key of the first candidate, and the due time of the first unleased one."""

    def first_row(condition: str) -> tuple[int | None, int | None, bool, bool]:
        # SQLite skips the rows, because sqlite3 releases the GIL for each one.
        filtered = (
            f"SELECT * FROM ({query}) m WHERE {condition} ORDER BY 1" if condition else query
        )
        return db.execute(f"{filtered} LIMIT 1", values).fetchone() or (None, None, False, False)

    first, due, leased, is_open = first_row("")
    if leased:
        _, due, _, is_open = first_row("leased IS NOT TRUE")
    if is_open:  # an interrupted message became due after the messages behind it
        due = min(filter(None, [due, first_row("is_open IS NOT TRUE")[1]]), default=due)
    return first, due
