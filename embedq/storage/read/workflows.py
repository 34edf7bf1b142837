"""Read the waits, children and signals of jobs. Times are wall-clock milliseconds."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from operator import itemgetter
from typing import Any, Final, Literal
from zlib import crc32

import msgspec

from embedq.errors import InvalidPayload
from embedq.message import ErrorInfo
from embedq.storage.database import Connection
from embedq.storage.dialect import SORTED_ID, among, indexed_by, joined_blobs, json_list, lookup
from embedq.storage.rows import SUSPENDED
from embedq.support import stored_result

WaitKind = Literal["gather", "signal", "sleep"]
#: A "repeat" wait is opened when the job next reaches it. Unsuccessful children then run again.
#: An "interrupted" wait raises the cancellation of a job that can compensate.
WaitState = Literal["open", "done", "timeout", "cancelled", "repeat", "interrupted"]
#: A "backoff" precedes the retry of a step. It is read as a sleep, and deleted when it ends.
StoredWaitKind = Literal[WaitKind, "backoff"]
#: The start of the name of a sleep that embedq opens for an asyncio timeout of a suspended job.
TIMEOUT_SLEEP_PREFIX: Final = "embedq asyncio timeout of "
#: Excludes those sleeps, which the job's code never reaches.
NOT_TIMEOUT_SLEEP: Final = f"substr(name,1,{len(TIMEOUT_SLEEP_PREFIX)})<>'{TIMEOUT_SLEEP_PREFIX}'"

WAIT_COLUMNS: Final = (
    "id,name,CASE kind WHEN 'backoff' THEN 'sleep' ELSE kind END,state,started,deadline,finished,"
    "total,succeeded,failed,digest,position,kind='backoff',signals,winner,turn,abandoned"
)
#: The children and result bytes of one `ChildPage`.
_PAGE_CHILDREN: Final = 20_000
_PAGE_BYTES: Final = 4 << 20
#: The signals of one `JobRecord`.
_LISTED_SIGNALS: Final = 20
#: How many times larger than its JSON a listed signal can be, because of its types.
_TYPES_FACTOR: Final = 8
#: Limits the work of `count_in_backoff`, because any number of jobs can sleep.
_EXAMINED_DEADLINES: Final = 10_000
_JOIN_WAIT: Final = lookup("job_wait w", "w.id=c.wait")
_CHILD_RANGE: Final = (
    "FROM (SELECT * FROM job_child WHERE wait=? AND position>=? ORDER BY position LIMIT ?) c"
)


class Winner(msgspec.Struct, frozen=True):
    """What has ended a `first`: the name of a signal, or the index of a call."""

    key: str | int
    failed: bool = False

    def encode(self) -> str:
        """Return the stored form."""
        return msgspec.json.encode(self).decode()

    @classmethod
    def decode(cls, stored: str) -> Winner:
        """Convert the stored form."""
        return msgspec.json.decode(stored, type=cls)


class WaitRecord(msgspec.Struct):
    """A call of `gather`, `wait_for`, `sleep` or `first`. `value` is the signal that ended it."""

    id: int
    name: str
    kind: WaitKind
    state: WaitState
    started: int
    deadline: int | None
    finished: int | None
    total: int
    succeeded: int
    failed: int
    digest: str = ""
    position: int | None = None
    value: bytes | None = None
    #: Whether a sleep precedes the retry of a step.
    is_backoff: bool = False
    #: Not None for `first`. In stored data, a `first` has the kind "gather".
    signals: list[str] | None = None
    winner: Winner | None = None
    turn: int | None = None
    abandoned: bool = False
    #: The latest error of the step that a backoff precedes. It is not redacted.
    error: ErrorInfo | None = None

    @property
    def has_failed(self) -> bool:
        """Whether the wait has timed out, or lacks the result of a child that it needs."""
        if self.winner is not None:
            return self.winner.failed
        return self.state == "timeout" or self.succeeded < self.total

    @property
    def awaited_signals(self) -> list[str]:
        """The names of the signals that can end the wait."""
        return [self.name] if self.kind == "signal" else self.signals or []

    @property
    def signal(self) -> str | None:
        """The name of the signal that has ended the wait, or None."""
        if self.winner is not None and isinstance(self.winner.key, str):
            return self.winner.key
        return self.name if (self.kind, self.state) == ("signal", "done") else None


class SignalRecord(msgspec.Struct, frozen=True):
    """A signal that a job has received. `value` is JSON, or None if too large or damaged."""

    name: str
    sent: int
    value: bytes | None


class ChildFailure(msgspec.Struct, frozen=True):
    """Why a child has no result. It is stored as JSON in place of the result."""

    state: Literal["failed", "cancelled"]
    reason: str = ""
    error: ErrorInfo | None = None
    #: The seq that the child had before its redrives. Stored data of 0.3.0 lacks it.
    first_seq: int | None = None
    #: The child's id in the database from which its parent was imported.
    former_id: str | None = None


class ChildPage(msgspec.Struct, frozen=True):
    """The JSON results of consecutive children.

    `failed` maps the index of each result that is a `ChildFailure` to the child's seq.
    """

    results: list[bytes]
    failed: dict[int, int]


def wait_record(row: Sequence[Any]) -> WaitRecord:
    """Convert a row of `WAIT_COLUMNS`."""
    *columns, is_backoff, signals, winner, turn, abandoned = row
    wait = WaitRecord(*columns)
    wait.is_backoff, wait.turn, wait.abandoned = bool(is_backoff), turn, bool(abandoned)
    if signals is not None:
        wait.signals = msgspec.json.decode(signals)
        wait.winner = Winner.decode(winner) if winner else None
    return wait


def get_wait(db: Connection, seq: int, name: str) -> WaitRecord | None:
    """Return a wait with its signal, or None if the job has not reached it."""
    query = f"SELECT {WAIT_COLUMNS} FROM job_wait WHERE seq=? AND name=?"
    row = db.execute(query, (seq, name)).fetchone()
    if row is None:
        return None
    wait = wait_record(row)
    if wait.signal is not None:
        wait.value = get_signal(db, seq, wait.signal)
    return wait


def open_waits(db: Connection, seq: int) -> list[WaitRecord]:
    """Return the waits that a job awaits, oldest first."""
    query = f"SELECT {WAIT_COLUMNS} FROM job_wait WHERE seq=? AND state='open' AND abandoned=0"
    query += f" AND {NOT_TIMEOUT_SLEEP} ORDER BY {SORTED_ID}"
    return list(map(wait_record, db.execute(query, (seq,)).fetchall()))


def races_for_signal(db: Connection, seq: int, name: str) -> list[WaitRecord]:
    """Return the calls of `first` that a signal has won or can still win."""
    rows = db.execute(
        f"SELECT {WAIT_COLUMNS} FROM job_wait WHERE seq=? AND signals IS NOT NULL "
        f"AND (state IN ('open','repeat') OR winner=?) ORDER BY {SORTED_ID}",
        (seq, Winner(name).encode()),
    ).fetchall()
    return [wait for wait in map(wait_record, rows) if name in wait.awaited_signals]


def has_race_for_signal(db: Connection, seq: int, name: str) -> bool:
    """Return whether any `first` of a job, even one that has ended, lists a signal."""
    query = "SELECT DISTINCT signals FROM job_wait WHERE seq=? AND signals IS NOT NULL"
    return any(name in msgspec.json.decode(row[0]) for row in db.execute(query, (seq,)).fetchall())


def ended_in_order(db: Connection, seq: int) -> list[WaitRecord]:
    """Return the waits that have ended and have no turn yet, in the order of their ends.

    A deadline or a signal counts from its own time, even if the host has handled it later.
    """
    rows = db.execute(
        f"SELECT {WAIT_COLUMNS},end_order,"
        "(SELECT sent FROM job_signal s WHERE s.seq=w.seq AND s.name=w.name) "
        "FROM job_wait w WHERE seq=? AND turn=0 AND state IN ('done','timeout','interrupted')",
        (seq,),
    ).fetchall()
    ranked = []
    for *columns, order, sent in rows:
        wait = wait_record(columns)
        is_timer = wait.state == "timeout" or (wait.kind, wait.state) == ("sleep", "done")
        time = wait.deadline if is_timer else sent if wait.signal == wait.name else None
        ranked.append((time or wait.finished or 0, order or 0, wait))
    return [wait for *_, wait in sorted(ranked, key=itemgetter(0, 1))]


def last_wait(db: Connection, seq: int) -> WaitRecord | None:
    """Return the wait that a job reached last. A redrive can reopen an earlier one."""
    query = f"SELECT {WAIT_COLUMNS} FROM job_wait WHERE seq=? AND name<>''"
    query += f" AND {NOT_TIMEOUT_SLEEP}"
    row = db.execute(f"{query} ORDER BY state='open' DESC,id DESC LIMIT 1", (seq,)).fetchone()
    return None if row is None else wait_record(row)


def has_step_after(db: Connection, wait: int) -> bool:
    """Return whether a job has stored a step since it began a wait."""
    query = (
        "SELECT coalesce(count(*)>max(w.steps),"
        "max(s.finished)>=max(w.finished)) "  # 0.3.0 stored no count
        f"FROM job_wait w {lookup('job_step s', 's.seq=w.seq')} WHERE w.id=?"
    )
    return bool(db.execute(query, (wait,)).fetchone()[0])


def failed_waits(db: Connection, seq: int) -> list[WaitRecord]:
    """Return the waits of a job that have ended without success, oldest first."""
    rows = db.execute(
        f"SELECT {WAIT_COLUMNS} FROM job_wait WHERE seq=? AND name<>'' AND (state='timeout' OR "
        f"(state='done' AND (succeeded<total OR winner IS NOT NULL))) ORDER BY {SORTED_ID}",
        (seq,),
    ).fetchall()
    return [wait for wait in map(wait_record, rows) if wait.has_failed]


def finished_waits(db: Connection, seq: int) -> list[tuple[str, int, str | int | None]]:
    """Return the name, finish time and winner of each wait of a job that has ended."""
    query = "SELECT name,finished,winner FROM job_wait WHERE seq=? AND state IN ('done','timeout')"
    query += f" AND {NOT_TIMEOUT_SLEEP}"
    rows = db.execute(f"{query} ORDER BY {SORTED_ID}", (seq,)).fetchall()
    return [(name, at, Winner.decode(won).key if won else None) for name, at, won in rows]


def get_signal(db: Connection, seq: int, name: str) -> bytes | None:
    """Return the value of a signal, or None if it is missing or damaged."""
    query = "SELECT crc,result FROM job_signal WHERE seq=? AND name=?"
    crc, value = db.execute(query, (seq, name)).fetchone() or (None, None)
    return value if isinstance(value, bytes) and crc32(value) == crc else None


def earliest_signal(db: Connection, seq: int, names: list[str]) -> tuple[int, str] | None:
    """Return the position and name of the first of some signals that a job has received."""
    query = "SELECT id,name FROM job_signal WHERE seq=? AND name=?"
    stored = [name for name in names if get_signal(db, seq, name)]
    return min((db.execute(query, (seq, name)).fetchone() for name in stored), default=None)


def latest_signals(db: Connection, seq: int, size: int) -> list[SignalRecord]:
    """Return a job's latest signals, oldest first, with their JSON if it fits in `size`."""
    rows = db.execute(
        "SELECT name,sent,crc,CASE WHEN length(result)<=? THEN result END FROM job_signal "
        "WHERE seq=? ORDER BY +id DESC LIMIT ?",
        (size * _TYPES_FACTOR, seq, _LISTED_SIGNALS),
    ).fetchall()
    signals = []
    for name, sent, crc, data in reversed(rows):
        is_intact = isinstance(data, bytes) and crc32(data) == crc
        json = stored_result.plain_json(data) if is_intact else None
        signals.append(SignalRecord(name, sent, json if json and len(json) <= size else None))
    return signals


def child_seqs(db: Connection, seq: int, limit: int) -> list[int]:
    """Return up to `limit` children of a job. A child of several calls is repeated."""
    query = f"SELECT c.seq FROM job_wait w {lookup('job_child c', 'c.wait=w.id')} WHERE w.seq=?"
    return [child for (child,) in db.execute(f"{query} LIMIT ?", (seq, limit))]


# These queries return one row each, because sqlite3 releases the GIL for every row.
_CHILD_SIZES: Final = f"SELECT {json_list('length(result)')} {_CHILD_RANGE}"
_FAILED_CHILDREN: Final = json_list("position", "seq", where="coalesce(state,'')<>'succeeded'")
_CHILD_RESULTS: Final = (
    f"SELECT {joined_blobs('result')},{json_list('crc')},{_FAILED_CHILDREN},max(position) "
    f"{_CHILD_RANGE}"
)


def child_page(db: Connection, wait: int, start: int) -> ChildPage:
    """Return results from position `start` on. Raises InvalidPayload if one is damaged."""
    (sizes,) = db.execute(_CHILD_SIZES, (wait, start, _PAGE_CHILDREN)).fetchone()
    ends = list(accumulate(msgspec.json.decode(sizes)))
    ends = ends[: max(1, bisect_right(ends, _PAGE_BYTES))]
    data, crcs, failed, last = db.execute(_CHILD_RESULTS, (wait, start, len(ends))).fetchone()
    results = [(data or b"")[low:high] for low, high in zip([0, *ends], ends, strict=False)]
    if last != start + len(ends) - 1 or list(map(crc32, results)) != msgspec.json.decode(crcs):
        raise InvalidPayload(
            "the stored result of a child job is missing or damaged",
            hint="run `embedq check`; to repeat only this gather, rename it and redrive the job; "
            "use the new name only if current_job().id is this job's id, or other unfinished jobs "
            "repeat the gather too",
        )
    return ChildPage(results, {at - start: seq for at, seq in msgspec.json.decode(failed)})


def children_of(db: Connection, wait: int) -> dict[int, tuple[int, str | None]]:
    """Return the seq and state of each child of a gather, by position."""
    rows = db.execute("SELECT position,seq,state FROM job_child WHERE wait=?", (wait,))
    return {position: (seq, state) for position, seq, state in rows}


def lineage(db: Connection, seq: int) -> list[tuple[int, int, str | None]]:
    """Return the seq, queue and ordering key of a job and of all jobs that wait for it."""
    return db.execute(
        "WITH RECURSIVE waiting(seq) AS (VALUES (?) UNION SELECT w.seq FROM waiting "
        f"{lookup('job_child c', 'c.seq=waiting.seq')} {_JOIN_WAIT} WHERE w.state='open') "
        f"SELECT m.seq,queue,okey FROM waiting {lookup('msg m', 'm.seq=waiting.seq')}",
        (seq,),
    ).fetchall()


def first_suspended(db: Connection, group: int) -> int | None:
    """Return the lowest seq of a group's suspended jobs."""
    query = f"SELECT min(seq) FROM delivery {indexed_by('delivery_due')} WHERE grp=? AND due=?"
    seq: int | None = db.execute(query, (group, SUSPENDED)).fetchone()[0]
    return seq


def count_in_backoff(db: Connection, groups: list[int]) -> dict[int, int]:
    """Count each group's jobs that are suspended for a step's retry, among the next deadlines."""
    query = (
        "SELECT d.grp,count(DISTINCT w.seq) FROM (SELECT seq,kind,abandoned FROM job_wait "
        "WHERE state='open' AND deadline IS NOT NULL ORDER BY deadline LIMIT ?) w "
        f"{lookup('delivery d', 'd.seq=w.seq')} "
        f"WHERE w.kind='backoff' AND w.abandoned=0 AND +d.due=? AND {among('+d.grp')} "
        "GROUP BY d.grp"
    )
    return dict(db.execute(query, (_EXAMINED_DEADLINES, SUSPENDED, str(groups))).fetchall())


def count_suspended(db: Connection, group: int) -> int:
    """Return the number of a group's suspended jobs."""
    query = f"SELECT count(*) FROM delivery {indexed_by('delivery_due')} WHERE grp=? AND due=?"
    return int(db.execute(query, (group, SUSPENDED)).fetchone()[0])


def next_cancellations(db: Connection, limit: int) -> list[tuple[int, str | None]]:
    """Return children of cancelled jobs with their queues, which are None if they have ended."""
    return db.execute(
        "SELECT seq,q.name FROM job_cancellation LEFT JOIN msg m USING (seq) "
        "LEFT JOIN queue q ON q.id=m.queue ORDER BY seq LIMIT ?",
        (limit,),
    ).fetchall()


def pending_cancellations(db: Connection, seqs: list[int]) -> dict[int, bool]:
    """Return those of some children that remain to be cancelled, and whether with cleanup."""
    query = f"SELECT seq,cleanup FROM job_cancellation WHERE {among('seq')}"
    return {seq: bool(cleanup) for seq, cleanup in db.execute(query, (str(seqs),))}
