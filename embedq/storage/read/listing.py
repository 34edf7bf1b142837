"""Read-only listings of messages, dead letters and deliveries.

Iterators read one bounded page per snapshot, so a slow caller does not block the host's
checkpoints. They stop at the last message or dead letter that existed when they started.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import partial
from typing import Any, Final, NamedTuple

from embedq.limits import MIB
from embedq.storage import statements as sql
from embedq.storage.read import queries
from embedq.storage.read.readonly import ReadOnlyStore
from embedq.storage.rows import DeadRow, DeliveryRow, Stored

PAGE_ROWS: Final = 2_000
PAGE_BYTES: Final = 4 * MIB

_HISTORY: Final = (
    "SELECT d.seq,d.grp,d.attempt,g.name,m.put_at,d.started,d.ended,d.outcome,s.name,d.error "
    "FROM delivery d CROSS JOIN consumer_group g ON g.id=d.grp "
    "LEFT JOIN msg m ON m.seq=d.seq LEFT JOIN session s ON s.id=d.session "
    "WHERE g.queue=? AND (d.seq,d.grp,d.attempt)>(?,?,?) AND d.outcome IS NOT NULL "
    "ORDER BY d.seq,d.grp,d.attempt LIMIT ?"
)
_LAST_SEQ: Final = "SELECT max(seq) FROM msg"
_LAST_DEAD: Final = "SELECT max(id) FROM dead"
_DEAD_BY_GROUP: Final = (
    "SELECT q.name,g.name,d.count FROM (SELECT grp,count(*) AS count FROM dead GROUP BY grp) d "
    "JOIN consumer_group g ON g.id=d.grp JOIN queue q ON q.id=g.queue"
)


class HistoryRow(NamedTuple):
    """A finished delivery. Times are Unix milliseconds."""

    seq: int
    group_id: int
    attempt: int
    group: str
    put_at: int | None
    started: int
    ended: int
    outcome: int
    worker: str | None
    error: bytes | None


def iter_messages(view: ReadOnlyStore, queue: int) -> Iterator[Stored]:
    """Yield the stored messages of a queue in put order."""
    return map(Stored._make, _paginate(view, sql.RANGE, queue, (0,), _LAST_SEQ))


def iter_dead_letters(view: ReadOnlyStore, queue: int) -> Iterator[DeadRow]:
    """Yield the dead letters of a queue, oldest first."""
    return map(DeadRow._make, _paginate(view, sql.DEAD_LIST, queue, (0,), _LAST_DEAD))


def iter_history(view: ReadOnlyStore, queue: int) -> Iterator[HistoryRow]:
    """Yield the finished deliveries of a queue's stored messages."""
    return map(HistoryRow._make, _paginate(view, _HISTORY, queue, (0, 0, 0), _LAST_SEQ))


def deliveries(view: ReadOnlyStore, seqs: Iterable[int]) -> dict[int, list[DeliveryRow]]:
    """Return the deliveries of each message."""
    wanted = list(seqs)  # the query may run more than once
    return view.read(lambda db: {seq: queries.deliveries(db, seq) for seq in wanted})


def dead_letter_counts(view: ReadOnlyStore) -> dict[tuple[str, str], int]:
    """Return the number of dead letters by queue name and group name."""
    rows = view.read(lambda db: db.execute(_DEAD_BY_GROUP).fetchall())
    return {(queue, group): count for queue, group, count in rows}


def _paginate(
    view: ReadOnlyStore, statement: str, queue: int, after: tuple[int, ...], last_query: str
) -> Iterator[tuple[Any, ...]]:
    """Yield the rows of a statement whose leading columns are its sort key."""
    last = view.read(lambda db: db.execute(last_query).fetchone()[0]) or 0
    while page := view.read(partial(_read_page, statement, (queue, *after, PAGE_ROWS))):
        for row in page:
            if row[0] > last:
                return
            yield row
        after = page[-1][: len(after)]


def _read_page(
    statement: str, parameters: tuple[int, ...], db: sqlite3.Connection
) -> list[tuple[Any, ...]]:
    page = []
    size = 0
    with closing(db.execute(statement, parameters)) as cursor:
        for row in cursor:
            page.append(row)
            size += sum(len(value) for value in row if type(value) is bytes)
            if size >= PAGE_BYTES:
                break
    return page
