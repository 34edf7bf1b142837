"""Queue statistics that are counted in the database, without the host's counters."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from embedq.names import SETTINGS_QUEUES, is_stream_queue
from embedq.policy import QueuePolicy
from embedq.storage import statements as sql
from embedq.storage.database import Connection
from embedq.storage.dialect import NOT_INDEXED, exists, has_type
from embedq.storage.read import queries, ranges
from embedq.storage.read.history import is_failing
from embedq.storage.read.overdue import earliest_due
from embedq.storage.read.reader import DatabaseReader
from embedq.storage.rows import GroupRow, QueueRow

#: Messages counted per snapshot. This limits the delay of checkpoints to about 0.25 s.
SPAN: Final = 200_000

_OPEN: Final = (
    "SELECT grp,epoch=?,count(*),min(started) FROM delivery WHERE ended IS NULL GROUP BY 1,2"
)
#: Uses msg_due and delivery_due.
_DELAYED: Final = (
    "SELECT g.id,count(*) FROM consumer_group g JOIN msg ON msg.queue=g.queue "
    "WHERE msg.due IS NOT NULL AND msg.due>? AND msg.seq>g.floor "
    f"AND NOT {exists('delivery d WHERE d.seq=msg.seq AND d.grp=g.id')} GROUP BY g.id"
)
_RETRIES: Final = (
    "SELECT g.id,count(*) FROM consumer_group g JOIN delivery d ON d.grp=g.id "
    "WHERE d.due IS NOT NULL AND d.due>? GROUP BY g.id"
)
_OLDEST: Final = (
    f"SELECT put_at FROM msg {NOT_INDEXED} WHERE queue=? AND seq>? AND seq<=? "
    f"AND NOT {sql.settled_by('?')} ORDER BY seq LIMIT 1"
)
_OLDEST_STORED: Final = f"SELECT put_at FROM msg {NOT_INDEXED} WHERE queue=? ORDER BY seq LIMIT 1"
#: Whether each of the first messages of a queue has a delivery.
_FIRST: Final = (
    f"SELECT {exists('delivery d WHERE d.seq=msg.seq')} FROM msg {NOT_INDEXED} "
    "WHERE queue=? AND seq<=? ORDER BY seq LIMIT ?"
)
#: Counting of stranded messages stops at this number.
STRANDED_MAX: Final = 10_000
_LAST: Final = "SELECT max(seq) FROM msg"


@dataclass(slots=True)
class GroupCount:
    """Statistics of one group. Times are wall-clock milliseconds, or None if not applicable.

    `waiting` includes `delayed` and `interrupted` (left open by a dead host). `leased` counts the
    open deliveries of a live host, the oldest of which started at `leased_at`. `due_at` is the
    earliest due time of a waiting message that is due. See `GroupStats` for the last two fields.
    """

    name: str
    waiting: int = 0
    delayed: int = 0
    leased: int = 0
    interrupted: int = 0
    leased_at: int | None = None
    oldest_at: int | None = None
    due_at: int | None = None
    consecutive_failures: int = 0
    failing: bool = False


@dataclass(slots=True)
class QueueCount:
    """Statistics of one queue.

    `stored` counts all messages, and `length` those that some group has not settled. `stranded`
    counts, up to STRANDED_MAX, messages that no group will receive because the first group started
    after them.
    """

    name: str
    paused: bool
    policy: QueuePolicy
    stored: int
    length: int
    dead: int
    oldest_at: int | None = None
    stranded: int = 0
    groups: list[GroupCount] = field(default_factory=list)
    due_at: int | None = None


@dataclass(slots=True)
class OfflineStats:
    """Statistics of all queues at time `at_ms`.

    `exact` is false if the host wrote between counting steps. `saved` is true if the counts were
    saved by a clean shutdown instead of being recomputed.
    """

    at_ms: int
    exact: bool
    saved: bool
    queues: list[QueueCount]


class _Snapshot(NamedTuple):
    """The values read in the first snapshot."""

    queues: list[QueueRow]
    groups: list[GroupRow]
    saved: bool
    dead: dict[int, int]
    open: dict[tuple[int, bool], tuple[int, int]]
    delayed: dict[int, int]
    last: int
    stored: dict[int, int]
    settled: dict[int, int]
    upto: int
    now: int
    epoch: int | None


def collect_stats(
    store: DatabaseReader, *, alive: bool, signature: Callable[[], object] = tuple
) -> OfflineStats:
    """Collect statistics. If a host is `alive`, its open deliveries count as leases.

    `signature` must return a new value after each write, unless the database cannot change.
    """
    now = store.now_ms()
    before = signature()
    snapshot = store.read(lambda db: _first_snapshot(db, now))
    complete = snapshot.saved or _add_rest(store, snapshot)
    queues = []
    for row in snapshot.queues:
        if is_stream_queue(row.name):
            continue
        groups = [group for group in snapshot.groups if group.queue == row.id]
        queues.append(_queue(store, snapshot, row, groups, alive=alive))
    exact = complete or signature() == before
    return OfflineStats(now, exact, snapshot.saved, queues)


def _first_snapshot(db: Connection, now: int) -> _Snapshot:
    meta = dict(db.execute(f"SELECT key,value FROM meta WHERE {has_type('value', 'integer')}"))
    queues, groups = queries.catalogue(db, 0, QueuePolicy.decode)
    saved = bool(meta.get("clean"))
    last = db.execute(_LAST).fetchone()[0] or 0
    if saved:
        stored = {row.id: row.stored for row in queues}
        settled = {row.id: row.settled for row in groups}
        dead = {row.id: row.dead for row in queues}
        upto = last
    else:
        tally = queries.tally(db, groups, 0, SPAN)
        stored, settled, upto = dict(tally.stored), dict(tally.settled), tally.upto
        dead = dict(db.execute(sql.DEAD_COUNTS).fetchall())
    opened = db.execute(_OPEN, (meta.get("epoch"),)).fetchall()
    delayed: dict[int, int] = {}
    for statement in (_DELAYED, _RETRIES):
        for group, count in db.execute(statement, (now,)):
            delayed[group] = delayed.get(group, 0) + count
    return _Snapshot(
        queues,
        groups,
        saved,
        dead,
        {
            (group, bool(current_epoch)): (count, first)
            for group, current_epoch, count, first in opened
        },
        delayed,
        last,
        stored,
        settled,
        upto,
        now,
        meta.get("epoch"),
    )


def _add_rest(store: DatabaseReader, snapshot: _Snapshot) -> bool:
    """Add the messages that the first snapshot did not count. Return True if there were none."""
    after, complete = snapshot.upto, True
    while after < snapshot.last:
        complete = False
        tally = store.read(
            lambda db, after=after: queries.tally(db, snapshot.groups, after, SPAN)  # type: ignore[misc]
        )
        if tally.upto == after:
            break
        after = tally.upto
        for total, part in ((snapshot.stored, tally.stored), (snapshot.settled, tally.settled)):
            for number, count in part.items():
                total[number] = total.get(number, 0) + count
    return complete


def _queue(
    store: DatabaseReader,
    snapshot: _Snapshot,
    row: QueueRow,
    groups: list[GroupRow],
    *,
    alive: bool,
) -> QueueCount:
    stored = snapshot.stored.get(row.id, 0)
    settled = [snapshot.settled.get(group.id, 0) for group in groups]
    length = stored
    if row.policy.retain_ms is not None and groups:
        length -= min(settled)
    dead = snapshot.dead.get(row.id, 0)
    found = QueueCount(row.name, row.paused, row.policy, stored, length, dead)
    for group, done in zip(groups, settled, strict=True):
        count = _group_count(snapshot, group, stored - done, dead, alive=alive)
        if stored > done:
            count.oldest_at = _oldest(store, group, snapshot.last)
            count.due_at = store.read(_due_at, snapshot, row.id, group.id, alive=alive)
        found.groups.append(count)
    # Messages that only offset groups have skipped remain for the first consumer group.
    if any(group.hold_ms is None for group in groups) and min(settled) > 0:
        lowest: int = min(each.floor for each in groups)
        found.stranded = _stranded(store, row.id, lowest)
    if row.name in SETTINGS_QUEUES:
        found.length = 0
    elif groups:
        found.oldest_at = _earliest([group.oldest_at for group in found.groups])
        found.due_at = _earliest([group.due_at for group in found.groups])
    elif stored:
        first = store.read(lambda db: db.execute(_OLDEST_STORED, (row.id,)).fetchone())
        if first:
            found.oldest_at = first[0]
        found.due_at = store.read(_due_at, snapshot, row.id, None, alive=alive)
    return found


def _group_count(
    snapshot: _Snapshot, group: GroupRow, unsettled: int, dead: int, *, alive: bool
) -> GroupCount:
    """Return the statistics of a group that need no further query."""
    leased = 0
    leased_since = None
    left_open = 0
    for (group_id, is_current_epoch), (count, since) in snapshot.open.items():
        if group_id != group.id:
            continue
        if alive and is_current_epoch:
            leased = count
            leased_since = since
        else:
            left_open += count
    return GroupCount(
        group.name,
        max(0, unsettled - leased),
        snapshot.delayed.get(group.id, 0),
        leased,
        left_open,
        leased_since,
        consecutive_failures=group.failures,
        failing=is_failing(group.failures, unsettled, dead),
    )


def _earliest(times: list[int | None]) -> int | None:
    return min((each for each in times if each is not None), default=None)


def _due_at(
    db: Connection, snapshot: _Snapshot, queue: int, group: int | None, *, alive: bool
) -> int | None:
    spans = ranges.stored_spans(db, queue, 0, snapshot.last)
    epoch = snapshot.epoch if alive else None
    return earliest_due(db, queue, group, spans, now=snapshot.now, epoch=epoch)[0]


def _stranded(store: DatabaseReader, queue: int, floor: int) -> int:
    """Count the leading messages that are below every group's floor and have no delivery."""
    if not floor:
        return 0
    window = (queue, floor, STRANDED_MAX)
    rows = store.read(lambda db: db.execute(_FIRST, window).fetchall())
    delivered_at = [number for number, (delivered,) in enumerate(rows) if delivered]
    return delivered_at[0] if delivered_at else len(rows)


def _oldest(store: DatabaseReader, group: GroupRow, last: int) -> int | None:
    after = group.floor
    while after < last:
        window = (group.queue, after, after + SPAN, group.id)
        row = store.read(lambda db, window=window: db.execute(_OLDEST, window).fetchone())  # type: ignore[misc]
        if row is not None:
            oldest: int = row[0]
            return oldest
        after = store.read(partial(ranges.skip_unused, after=after + SPAN, upto=last))
    return None
