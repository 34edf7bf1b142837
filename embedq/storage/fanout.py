"""Finds the messages that all groups of a queue have settled, without visiting every group."""

from __future__ import annotations

from embedq.envelope.lifecycle import FINAL
from embedq.storage import statements as sql
from embedq.storage.catalogue import Catalogue
from embedq.storage.database import Connection

#: With fewer groups, checking all of them in the DELETE statement is faster.
_MIN_GROUPS = 32
_IS_UNSETTLED = (
    "SELECT 1 FROM consumer_group g WHERE g.id=? AND g.floor<? AND NOT EXISTS "
    f"(SELECT 1 FROM delivery d WHERE d.seq=? AND d.grp=g.id AND d.outcome>={FINAL:d})"
)


def deletion_candidates(
    connection: Connection, catalogue: Catalogue, group: int, seqs: list[int]
) -> list[int]:
    """Filter messages that `group` has settled, dropping those that another group still needs.

    One lagging group is enough to keep a message, so the group that lagged last time is checked
    first. Its replacement is the median of the remaining groups, which halves them whether they
    consume in ascending or descending order.
    """
    row = catalogue.groups.get(group)
    if row is None or len(catalogue.members[row.queue]) < _MIN_GROUPS:
        return seqs
    candidates = []
    for seq in seqs:
        lagging = catalogue.lagging_group.get(row.queue)
        if connection.execute(_IS_UNSETTLED, (lagging, seq, seq)).fetchall():
            continue
        remaining = connection.execute(sql.UNSETTLED_GROUPS, (seq,)).fetchall()
        if remaining:
            catalogue.lagging_group[row.queue] = remaining[len(remaining) // 2][0]
        else:
            candidates.append(seq)
    return candidates
