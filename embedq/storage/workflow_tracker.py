"""Applies the ending of a job to its parent and its children, in the commit that ends it.

Operations only report which messages they may have ended. Before the commit, `flush` reads what
became of those messages, so the result does not depend on how a message ended.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from typing import Final, NamedTuple
from zlib import crc32

import msgspec

from embedq.clock import SystemClock, to_ms
from embedq.storage import descendants
from embedq.storage.database import Connection
from embedq.storage.dialect import among, either, greatest, json_list, listed, lookup
from embedq.storage.read import jobs as job_queries, journal
from embedq.storage.read.workflows import ChildFailure, WaitRecord, Winner
from embedq.storage.rows import ATTEMPT_MASK, SUSPENDED

#: The deadlines that one commit handles.
_EXPIRY_BATCH: Final = 1_000
#: The most deadlines that the tracker keeps in memory.
_NOTED_DEADLINES: Final = 16
_EARLIEST, _NEVER = -(1 << 63), (1 << 63) - 1
_NEXT_DEADLINE: Final = f"""
SELECT coalesce((SELECT min(deadline) FROM job_wait WHERE state='open' AND {among("deadline")}),
  (SELECT min(deadline) FROM job_wait WHERE state='open' AND deadline>=?))
"""
_REMOVED: Final = ChildFailure(
    "failed", "removed: it was purged, dropped, or acknowledged without a result"
)
#: A gather that has ended can still have unfinished descendants.
_AFFECTED_WAIT: Final = "(w.state='open' OR w.kind='gather')"
#: The `attempt` of the first retained deliveries that precede a restart of the attempts.
_FIRST_ROUND: Final = -(1 << 62)
#: Returns (wait, NULL, positions) for the children that succeeded, (wait, seq, positions) for
#: each other child, and (NULL, seq, '') for each parent.
_AFFECTED: Final = f"""
SELECT c.wait,
  CASE (SELECT state FROM job WHERE seq=c.seq) WHEN 'succeeded' THEN NULL ELSE c.seq END,
  {json_list("c.position")}
FROM {listed(":seqs")} {lookup("job_child c", "c.seq=j.value")} WHERE c.state IS NULL GROUP BY 1,2
UNION ALL SELECT DISTINCT CAST(NULL AS BIGINT), w.seq, ''
FROM {listed(":seqs")} {lookup("job_wait w", "w.seq=j.value")} WHERE {_AFFECTED_WAIT}
"""
_AFFECTED_BETWEEN: Final = f"""
SELECT seq FROM job_child WHERE seq>:after AND seq<=:upto AND state IS NULL
UNION ALL SELECT seq FROM job_wait w WHERE seq>:after AND seq<=:upto AND {_AFFECTED_WAIT}
"""
#: A search by seq or by wait alone would read all parents of a child, or all children of a parent.
#: PostgreSQL can choose the latter for a list of positions, so it looks each one up.
_AT_POSITIONS: Final = "WHERE state IS NULL AND " + either(
    f"{among('position')} AND wait=?",
    f"ctid=ANY(ARRAY(SELECT c.ctid FROM {listed()} CROSS JOIN LATERAL "
    "(SELECT ctid FROM job_child WHERE position=j.value AND wait=? OFFSET 0) c))",
)
_COPY_RESULTS: Final = f"""
UPDATE job_child SET (state,crc,result)=(SELECT state,crc,result FROM job WHERE seq=job_child.seq)
{_AT_POSITIONS}
"""
_STORE_FAILURE: Final = f"UPDATE job_child SET state=?,crc=?,result=? {_AT_POSITIONS}"
_FIRST_CHILD: Final = (
    "SELECT position,state FROM job_child WHERE wait=? AND state IS NOT NULL "
    "ORDER BY state<>'succeeded',position LIMIT 1"
)
_FINISH: Final = """
UPDATE job_wait SET state=?,finished=?,winner=?,end_order=CASE WHEN turn=0 THEN
  (SELECT coalesce(max(end_order),0)+1 FROM job_wait WHERE seq=?) END
WHERE id=?
"""
_INTERRUPT_BACKOFFS: Final = """
UPDATE job_step_error AS e SET state='interrupted' WHERE seq=? AND state='retrying'
AND NOT EXISTS (SELECT 1 FROM job_step s WHERE s.seq=e.seq AND s.name=e.name)
AND EXISTS (SELECT 1 FROM job_wait w WHERE id=?
  AND (w.name=e.name OR (w.turn IS NULL AND e.turn IS NULL AND started<due)))
"""
_SUSPENDED_DELIVERIES: Final = f"""
SELECT d.seq,d.grp,q.name,?,m.priority,d.attempt,d.crashes,m.okey,m.max_attempts FROM delivery d
{lookup("msg m", "m.seq=d.seq")} {lookup("queue q", "q.id=m.queue")} WHERE d.seq=? AND +d.due=?
"""
#: The history measures the lateness of the first attempt from `ended`.
_RESUME: Final = f"""
UPDATE delivery SET due=:now,
  ended=CASE WHEN attempt<>0 THEN ended ELSE {greatest(":now", "started+1")} END
WHERE seq=:seq AND +due=:suspended
"""


def set_state(db: Connection, seq: int, column: str, value: object) -> None:
    """Set one column of a job's row in `job_state`."""
    db.execute(
        f"INSERT INTO job_state(seq,{column}) VALUES (?,?) "
        f"ON CONFLICT(seq) DO UPDATE SET {column}=excluded.{column}",
        (seq, value),
    )


class Resumed(NamedTuple):
    """A job that is no longer suspended, with the values that the ready index needs."""

    seq: int
    group: int
    queue: str
    due: int
    priority: int
    attempt: int
    crashes: int
    key: str | None
    max_attempts: int | None


class WorkflowTracker:
    """The workflow state of one store's commits. All changes require the writer lock."""

    def __init__(self, db: Connection) -> None:
        self._db = db
        #: The engine replaces this with its own clock.
        self.now_ms: Callable[[], int] = lambda: to_ms(SystemClock().time())
        #: The queues that may contain a parent or a child. Endings in others cost nothing.
        self.queues: set[int] = set()
        #: No deadline is earlier than this. It is 0 while children remain to be cancelled.
        self.next_due: int | None = None
        #: The jobs that the latest commit resumed. The engine empties the list.
        self.resumed: list[Resumed] = []
        #: The jobs that it has resumed or whose children it has counted. The engine empties it.
        self.changed: set[int] = set()
        #: Increases whenever the number of suspended jobs may have changed.
        self.version = 0
        self._ended: set[int] = set()
        self.reload()

    def reload(self) -> None:
        """Discard the changes of a commit that was rolled back or interrupted."""
        self.resumed, self._ended = [], set()
        self.version += 1
        query = "SELECT id FROM queue WHERE is_job AND EXISTS (SELECT 1 FROM job_wait)"
        self.queues |= {queue for (queue,) in self._db.execute(query)}
        # The deadline of each open wait is in `_noted`, or is at least `_search_from`. Searches
        # skip the rest of the index, where PostgreSQL keeps ended waits for any open snapshot.
        self._noted: set[int] = set()
        self._search_from = _EARLIEST
        self._find_next_due(may_cancel=True)

    def _find_next_due(self, *, may_cancel: bool) -> None:
        values = (str(sorted(self._noted)), self._search_from)
        (due,) = self._db.execute(_NEXT_DEADLINE, values).fetchone()
        first = _NEVER if due is None else due
        self._noted = {each for each in self._noted if each >= first}
        self._search_from = max(self._search_from, first)
        if may_cancel and self._db.execute("SELECT 1 FROM job_cancellation LIMIT 1").fetchone():
            due = 0
        self.next_due = due

    def note_deadline(self, deadline: int) -> None:
        """Record the deadline of a wait. Every commit that leaves a new wait open must call it."""
        if deadline < self._search_from:
            self._noted.add(deadline)
            if len(self._noted) > _NOTED_DEADLINES:
                self._search_from = max(self._noted)
                self._noted.remove(self._search_from)
        if self.next_due is None or deadline < self.next_due:
            self.next_due = max(deadline, 0)

    # Endings

    def note_ended(self, seqs: Iterable[int]) -> None:
        """Have `flush` check whether these messages have ended."""
        self._ended.update(seqs)

    def note_ended_between(self, queue: int, after: int, upto: int) -> None:
        """Like `note_ended`, for all messages of a queue in (after, upto]."""
        if queue in self.queues:
            rows = self._db.execute(_AFFECTED_BETWEEN, {"after": after, "upto": upto})
            self._ended.update(seq for (seq,) in rows)

    def flush(self) -> None:
        """Store the outcomes of ended children, and resume the jobs whose gather is complete."""
        if not self._ended:
            return
        seqs, self._ended = str(sorted(self._ended)), set()
        execute, failure_of = self._db.execute, cache(self._failure_of)
        for wait, seq, positions in execute(_AFFECTED, {"seqs": seqs}).fetchall():
            if wait is None:
                self._end_parent(seq)
            elif seq is None:
                self._count(wait, execute(_COPY_RESULTS, (positions, wait)).rowcount, 0)
            elif (failure := failure_of(seq)) is not None:
                self._count(wait, 0, execute(_STORE_FAILURE, (*failure, positions, wait)).rowcount)

    def _failure_of(self, seq: int) -> tuple[str, int, bytes] | None:
        """Return the state, checksum and result of a child that has ended without success."""
        child = job_queries.locate(self._db, seq, 0)
        if child is None:
            failure = _REMOVED
        elif child.state == "cancelled":
            failure = ChildFailure("cancelled")
        elif child.state == "failed" and (record := job_queries.get_job(self._db, seq, 0)):
            error = record.errors[-1] if record.errors else None
            failure = ChildFailure("failed", record.reason, error)
        else:
            return None
        first_seq = job_queries.first_seq(self._db, seq)
        data = msgspec.json.encode(msgspec.structs.replace(failure, first_seq=first_seq))
        return failure.state, crc32(data), data

    def _count(self, wait: int, succeeded: int, failed: int) -> None:
        self._db.execute(
            "UPDATE job_wait SET succeeded=succeeded+?,failed=failed+? WHERE id=?",
            (succeeded, failed, wait),
        )
        self.finish_if_complete(wait)

    def _end_parent(self, seq: int) -> None:
        """Cancel the descendants of a job that was cancelled or removed.

        The waits of a failed job continue, so that a redrive finds their outcomes.
        """
        self.version += 1
        record = job_queries.locate(self._db, seq, 0)
        if record is None or record.state == "cancelled":
            self._db.execute(
                "UPDATE job_wait SET state='cancelled' WHERE seq=? AND state IN ('open','repeat')",
                (seq,),
            )
            cleanup = journal.get_state(self._db, seq).cleanup == "finished"
            self.cancel_descendants(seq, cleanup=cleanup)

    def cancel_descendants(self, seq: int, *, cleanup: bool) -> None:
        """Have the host cancel the unfinished descendants of a job."""
        if descendants.cancel(self._db, seq, cleanup=cleanup):
            self.next_due = 0

    def cancel_if_requested(self, seq: int) -> None:
        """Have the host cancel a job that was asked to clean up and has nothing to compensate."""
        state = journal.get_state(self._db, seq)
        if state.cleanup != "requested" or state.continuations:
            return
        if not journal.has_entries(self._db, seq):
            self._db.execute(
                "INSERT INTO job_cancellation(seq,cleanup) VALUES (?,TRUE) ON CONFLICT DO NOTHING",
                (seq,),
            )
            self.next_due = 0

    # Waits

    def finish_if_complete(self, wait: int) -> bool:
        """Finish a gather if all its children have ended, or a `first` if one has."""
        row = self._db.execute(
            "SELECT seq,signals,state='open' "
            "AND succeeded+failed>=CASE WHEN signals IS NULL THEN total ELSE 1 END "
            "FROM job_wait WHERE id=?",
            (wait,),
        ).fetchone()
        if row is None:
            return False
        seq, signals, is_complete = row
        self.changed.add(seq)
        if not is_complete:
            return False
        winner = None
        if signals is not None:
            position, state = self._db.execute(_FIRST_CHILD, (wait,)).fetchone()
            winner = Winner(position, failed=state != "succeeded")
        self.finish(wait, seq, "done", winner)
        return True

    def receive(self, wait: WaitRecord, seq: int, signal: str) -> None:
        """End an open wait with a stored signal."""
        self.finish(wait.id, seq, "done", None if wait.signals is None else Winner(signal))

    def finish(self, wait: int, seq: int, state: str, winner: Winner | None = None) -> None:
        """End an open wait of the job `seq`, and resume the job if it awaits that."""
        execute = self._db.execute
        execute(_FINISH, (state, self.now_ms(), winner and winner.encode(), seq, wait))
        query = "SELECT kind,abandoned FROM job_wait WHERE id=?"
        kind, is_abandoned = execute(query, (wait,)).fetchone()
        if kind == "backoff":
            execute("DELETE FROM job_wait WHERE id=?", (wait,))
        if not is_abandoned:
            self.resume(seq, restart=kind != "backoff")

    def interrupt(self, waits: list[int], seq: int) -> None:
        """End open waits with the cancellation of a job that can compensate.

        A job without turns opens one wait, so the backoffs beside it end in the same way.
        """
        for wait in waits:
            self._db.execute(_INTERRUPT_BACKOFFS, (seq, wait))
            self.finish(wait, seq, "interrupted")
        self.start_cleanup(seq)

    def start_cleanup(self, seq: int) -> None:
        """Record that a job raises its requested cancellation, and cancel its descendants."""
        if journal.get_state(self._db, seq).cleanup == "requested":
            set_state(self._db, seq, "cleanup", "raised")
            self.cancel_descendants(seq, cleanup=True)

    def is_suspended(self, seq: int) -> bool:
        """Return whether a job is suspended."""
        query = "SELECT 1 FROM delivery WHERE seq=? AND +due=?"
        return self._db.execute(query, (seq, SUSPENDED)).fetchone() is not None

    def expire(self) -> None:
        """End the next waits whose deadline has passed, and update `next_due`."""
        for wait, seq, kind in self._db.execute(
            "SELECT id,seq,kind FROM job_wait WHERE state='open' AND deadline BETWEEN ? AND ? "
            "ORDER BY deadline,id LIMIT ?",
            (min(self._noted, default=self._search_from), self.now_ms(), _EXPIRY_BATCH),
        ).fetchall():
            self.finish(wait, seq, "done" if kind == "sleep" else "timeout")
        self._find_next_due(may_cancel=self.next_due == 0)

    def resume(self, seq: int, *, restart: bool = False) -> None:
        """Make a job ready if it is suspended. With `restart`, its attempts start again."""
        now = self.now_ms()
        if restart:
            self._restart_attempts(seq)
        rows = self._db.execute(_SUSPENDED_DELIVERIES, (now, seq, SUSPENDED)).fetchall()
        if rows:
            self._db.execute(_RESUME, {"now": now, "seq": seq, "suspended": SUSPENDED})
            self.resumed += map(Resumed._make, rows)
            self.changed.add(seq)
            self.version += 1

    def _restart_attempts(self, seq: int) -> None:
        """Replace the deliveries of a suspended job with a row for attempt 0."""
        execute = self._db.execute
        for group, attempt, epoch, closed in execute(
            "SELECT grp,attempt,epoch,closed FROM delivery WHERE seq=? AND attempt>0 AND +due=?",
            (seq, SUSPENDED),
        ).fetchall():
            own, key = "WHERE seq=? AND grp=?", (seq, group)
            if closed is None:
                execute(f"DELETE FROM delivery {own}", key)
            else:  # the history keeps them
                query = f"SELECT max(attempt) FROM delivery {own} AND attempt<0"
                (last,) = execute(query, key).fetchone()
                base = _FIRST_ROUND if last is None else (last | ATTEMPT_MASK) + 1
                for table, due in (("delivery", ",due=NULL"), ("step_run", "")):
                    update = f"UPDATE {table} SET attempt=attempt+?{due} {own}"
                    execute(f"{update} AND attempt BETWEEN 0 AND ?", (base, *key, attempt))
            execute(f"UPDATE step_run SET attempt=1 {own} AND attempt>0", key)  # of this run
            execute(
                "INSERT INTO delivery(seq,grp,attempt,epoch,counter,started,ended,due) "
                "VALUES (:seq,:grp,0,:epoch,0,:now-1,:now,:due)",
                {"seq": seq, "grp": group, "epoch": epoch, "now": self.now_ms(), "due": SUSPENDED},
            )
            execute("UPDATE job_state SET cause=NULL WHERE seq=?", (seq,))
