"""The effects of a debounced call on the older calls with its unique key."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from embedq.envelope.headers import decode_headers
from embedq.envelope.ids import OUTBOX_ID_HEADER
from embedq.storage.database import Connection
from embedq.storage.dialect import exists, lookup
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.read.jobs import JOB_GROUP, NEWER, enqueuing_holder, is_pending
from embedq.storage.read.scan import DEBOUNCED, JOURNAL_TABLES
from embedq.storage.rows import Row
from embedq.storage.statements import is_in

#: A job with a row in one of these tables has started, even if its attempt was released since.
_STARTED: Final = is_in(("delivery", *JOURNAL_TABLES), "m.seq")
#: The deliveries below a group's floor may have been deleted.
_IS_PASSED: Final = exists("consumer_group o WHERE o.queue=m.queue AND o.floor>=m.seq")
_UNSTARTED_HOLDER: Final = f"""
SELECT m.seq,m.put_at,m.okey,m.priority,m.headers,coalesce(m.due,0)<=? AND {_IS_PASSED},
m.put_at<(SELECT value FROM meta WHERE key=?)
FROM (SELECT seq FROM job_key WHERE queue=? AND key=? ORDER BY seq DESC LIMIT 1) k
{lookup("msg m", "m.seq=k.seq")}
LEFT JOIN consumer_group g ON g.queue=m.queue AND g.name='{JOB_GROUP}'
WHERE m.seq>coalesce(g.floor,0) AND NOT {_STARTED}
"""
_REPLACE: Final = (
    "UPDATE msg SET crc=?,priority=?,due=?,expires=?,max_attempts=?,headers=?,body=? WHERE seq=?"
)
_WITH_KEY: Final = "SELECT seq FROM job_key WHERE queue=? AND key=? ORDER BY seq"
_PREVIOUS: Final = (
    "SELECT seq FROM job_key WHERE queue=? AND key=? AND seq<? ORDER BY seq DESC LIMIT 1"
)
_MARK_QUEUE: Final = "INSERT INTO meta(key,value) VALUES (?,?) ON CONFLICT DO NOTHING"
_SET_KEY: Final = "UPDATE job_key SET key=? WHERE seq=?"
_HAS_STATE: Final = is_in(
    ("job_step", "job_step_error", "job_wait", "job_state", "job_signal"), "d.seq"
)
_IN_BACKOFF: Final = f"""
SELECT (SELECT headers FROM msg WHERE seq=?),(SELECT headers FROM msg WHERE seq=d.seq)
FROM delivery d WHERE seq=? AND +due>? AND NOT {_HAS_STATE}
"""
_FAILURES: Final = f"""
SELECT (SELECT max(attempt) FROM delivery WHERE seq=m.seq) + (
  SELECT CAST(coalesce(sum(j.attempts),0) AS BIGINT)
  FROM job_key k {lookup("job j", "j.seq=k.seq")}
  WHERE k.queue=m.queue AND k.key=? AND j.successor=m.seq), m.max_attempts
FROM msg m WHERE m.seq=?
"""


def find_replaceable(
    db: Connection, queue: int, row: Row, now: int, is_leased: Callable[[int], bool]
) -> tuple[int, int, bool] | None:
    """Return the seq and the put time of the call that `row` can replace, or None.

    `is_leased` covers the claims whose deliveries are stored later in the same commit. The third
    value is whether the call precedes the queue's first debounced call, when streams did not wait.
    """
    values = (now, f"{DEBOUNCED}{queue}", queue, row.unique_key)
    if (found := db.execute(_UNSTARTED_HOLDER, values).fetchone()) is None:
        return None
    seq, first_put, key, priority, headers, is_passed, precedes_mark = found
    keeps_order = key == row.key and (key is None or priority == row.priority)
    if is_passed or is_leased(seq) or not (keeps_order and _is_newer(row.headers, headers)):
        return None
    return seq, first_put, bool(precedes_mark)


def replace_waiting(
    tx: Transaction, queue: int, row: Row, now: int, is_leased: Callable[[int], bool]
) -> tuple[int, Row, bool] | None:
    """Replace the call of `find_replaceable`, and return its new content in place of its time."""
    tx.execute(_MARK_QUEUE, (f"{DEBOUNCED}{queue}", now))
    if (found := find_replaceable(tx.connection, queue, row, now, is_leased)) is None:
        return None
    seq, first_put, precedes_mark = found
    due = min(row.due or now, first_put + (row.max_delay_ms or 0))
    options = (row.priority, due, row.expires, row.max_attempts, row.headers)
    tx.execute(_REPLACE, (row.crc, *options, row.body, seq))
    return seq, row._replace(due=due), precedes_mark


def link_older_calls(tx: Transaction, queue: int, key: str, seq: int) -> None:
    """Record that the calls with `key` and their unfinished predecessors are older than `seq`."""
    older = seq
    linked: list[tuple[int]] = []
    # A call with links has removed the key from all earlier calls. Stopping there avoids their
    # index entries, which PostgreSQL keeps for any open snapshot.
    while not linked and (found := tx.execute(_PREVIOUS, (queue, key, older)).fetchone()):
        (older,) = found
        linked = tx.execute(_WITH_KEY, (queue, f"{NEWER}{older}")).fetchall()
        for each in [older, *(each for (each,) in linked if is_pending(tx.connection, each))]:
            tx.execute(_SET_KEY, (f"{NEWER}{seq}", each))


def unlink_older_calls(tx: Transaction, seq: int) -> None:
    """Give the place of a call that is removed before its start back to the previous call."""
    for queue, key in tx.execute("SELECT queue,key FROM job_key WHERE seq=?", (seq,)).fetchall():
        linked = [each for (each,) in tx.execute(_WITH_KEY, (queue, f"{NEWER}{seq}"))]
        for each in linked:
            tx.execute(_SET_KEY, (key if each == linked[-1] else f"{NEWER}{linked[-1]}", each))


class UnlinkCall(Op, msgspec.Struct):
    """Remove an older call from the order of its key, so that no newer call waits for it."""

    seq: int

    def execute(self, tx: Transaction) -> None:
        tx.execute("DELETE FROM job_key WHERE seq=?", (self.seq,))


def precedes(db: Connection, older: int, newer: int) -> bool:
    """Return whether `newer` has the unique key of `older` and must follow it."""
    if enqueuing_holder(db, newer) == older:
        return True
    rows = db.execute("SELECT seq,key FROM job_key WHERE seq IN (?,?)", (older, newer))
    keys = dict(rows.fetchall())
    link = keys.get(older, "")
    return (
        older < newer and link.startswith(NEWER) and link in {f"{NEWER}{newer}", keys.get(newer)}
    )


def can_supersede(db: Connection, newer: int, older: int, now: int) -> bool:
    """Return whether `older` waits for a retry and has stored nothing that it would use."""
    if enqueuing_holder(db, newer) == older:  # `newer` continues its work instead of replacing it
        return False
    headers = db.execute(_IN_BACKOFF, (newer, older, now)).fetchone()
    return headers is not None and _is_newer(*headers)


def consecutive_failures(db: Connection, seq: int) -> tuple[int, int | None]:
    """Return the failures of a call in backoff and of those it has superseded, and its limit."""
    return db.execute(_FAILURES, (f"{NEWER}{seq}", seq)).fetchone() or (0, None)


def _is_newer(later: bytes | None, earlier: bytes | None) -> bool:
    """Compare two calls by their headers. A direct call can be newer than one relayed after it."""
    return not _is_from_outbox(later) or _is_from_outbox(earlier)


def _is_from_outbox(headers: bytes | None) -> bool:
    try:
        return headers is not None and OUTBOX_ID_HEADER in decode_headers(headers)
    except (ValueError, TypeError):  # the message is corrupt
        return False
