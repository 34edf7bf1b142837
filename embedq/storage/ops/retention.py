"""Operations that delete settled messages."""

from __future__ import annotations

from functools import cache

import msgspec

from embedq.envelope.lifecycle import FINAL
from embedq.storage import statements as sql
from embedq.storage.database import Connection
from embedq.storage.dialect import exists
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.step_runs import delete_orphaned_step_runs
from embedq.storage.statements import UNSETTLED, placeholders


class PruneSettled(Op, msgspec.Struct):
    """Delete the messages in (after, upto] that every group has settled.

    Does nothing if the queue has retention or no groups. Result: `removed`, their number.
    """

    queue: int
    after: int
    upto: int
    removed: int = 0

    def execute(self, tx: Transaction) -> None:
        self.removed = 0
        if tx.catalogue.queues[self.queue].policy.retain_ms is not None:
            return
        window = (self.queue, self.after, self.upto)
        self.removed = tx.execute(sql.COLLECT_MESSAGES, window).rowcount
        if self.removed:
            tx.execute(sql.COLLECT_DELIVERIES, window[1:])
            tx.workflows.note_ended_between(*window)


@cache
def delete_retired(size: int) -> str:
    """Delete messages that every group settled before a time. Parameters: seqs, then the time."""
    recent = f"delivery d WHERE d.seq=msg.seq AND d.outcome>={FINAL:d} AND d.closed IS NOT NULL"
    return (
        f"DELETE FROM msg WHERE seq IN ({placeholders(size)}) AND NOT {UNSETTLED} "
        f"AND NOT {exists(f'{recent} AND d.ended>=?')}"
    )


#: Uses delivery_closed.
RETIRABLE = (
    "SELECT closed,seq,ended,outcome FROM delivery "
    "WHERE grp=? AND closed IS NOT NULL AND closed>? ORDER BY closed LIMIT ?"
)
RETIRABLE_AT = "SELECT closed,seq,ended,outcome FROM delivery WHERE grp=? AND closed=?"


def has_retirable(db: Connection, group: int, cutoff: int, after: int) -> bool:
    """Return whether `PruneRetained` with these values has deliveries to examine."""
    return any(row[2] < cutoff for row in db.execute(RETIRABLE, (group, after, 1)).fetchall())


class PruneRetained(Op, msgspec.Struct):
    """Delete retained messages that `group` settled before the time `cutoff`.

    Examines about `limit` deliveries in closing order, starting after closing number `after`, and
    stops at the first that ended at or after `cutoff`. Deliveries closed by one commit are
    processed together. A message is kept unless all other groups also settled it before `cutoff`.

    Result: `removed`, the number of deleted messages; `reached`, the last closing number examined,
    or None if there was nothing to do.
    """

    group: int
    cutoff: int
    after: int
    limit: int
    removed: int = 0
    reached: int | None = None

    def execute(self, tx: Transaction) -> None:
        self.removed, self.reached = 0, None
        rows = tx.execute(RETIRABLE, (self.group, self.after, self.limit)).fetchall()
        if len(rows) == self.limit:
            # Deliveries closed by one commit share a closing number and are processed together.
            last = rows[-1][0]
            rows = [row for row in rows if row[0] != last]
            rows += tx.execute(RETIRABLE_AT, (self.group, last)).fetchall()
        first_retained = min(
            (closed for closed, _, ended, _ in rows if ended >= self.cutoff), default=None
        )
        expired: list[int] = []
        for closed, seq, _, outcome in rows:
            if first_retained is not None and closed >= first_retained:
                break
            self.reached = closed
            if outcome >= FINAL:
                expired.append(seq)
        for size, part in sql.in_chunks(expired):
            deleted = tx.execute(delete_retired(size), [*part, self.cutoff]).rowcount
            if deleted:
                _record_pruned(tx, tx.catalogue.groups[self.group].queue, part)
                tx.execute(sql.delete_orphaned_deliveries(size), part)
                delete_orphaned_step_runs(tx, part)
                tx.note_settled(self.group, part)
            self.removed += deleted


def _record_pruned(tx: Transaction, queue: int, seqs: list[int]) -> None:
    """Save the highest positions that retention deleted, so that scans can detect a gap."""
    rows = tx.execute(sql.select_orphaned_deliveries(len(seqs)), seqs).fetchall()
    highest = {f"deleted:messages:{queue}": max(row[0] for row in rows)}
    for _, group, closed in rows:
        if closed is not None:
            key = f"deleted:history:{group}"
            highest[key] = max(closed, highest.get(key, 0))
    tx.connection.executemany(sql.META_RAISE, highest.items())


_EXPIRED_SCANNED = (
    "FROM msg WHERE queue=? AND seq>? AND seq<=? AND put_at<? "
    f"AND NOT {exists('delivery d WHERE d.seq=msg.seq')} "
    f"AND EXISTS (SELECT 1 FROM consumer_group g WHERE g.queue=msg.queue) AND NOT {UNSETTLED}"
)
PRUNE_SCANNED = f"DELETE {_EXPIRED_SCANNED}"
LAST_SCANNED = f"SELECT max(seq) {_EXPIRED_SCANNED}"


class PruneScanned(Op, msgspec.Struct):
    """Delete settled messages in (after, upto] that have no deliveries and predate `cutoff`.

    This applies retention to messages that only offset groups have read, which `PruneRetained`
    cannot find. Result: `removed`.
    """

    queue: int
    after: int
    upto: int
    cutoff: int
    removed: int = 0

    def execute(self, tx: Transaction) -> None:
        values = (self.queue, self.after, self.upto, self.cutoff)
        self.removed = 0
        (highest,) = tx.execute(LAST_SCANNED, values).fetchone()
        if highest is not None:
            self.removed = tx.execute(PRUNE_SCANNED, values).rowcount
            tx.workflows.note_ended_between(self.queue, self.after, self.upto)
            tx.execute(sql.META_RAISE, (f"deleted:messages:{self.queue}", highest))
