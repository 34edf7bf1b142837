"""The base class of operations, and the transaction that they run in."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from embedq.limits import LIMITS
from embedq.storage.catalogue import Catalogue
from embedq.storage.database import Connection, Cursor
from embedq.storage.read.jobs import JOB_GROUP
from embedq.storage.rows import GroupRow
from embedq.storage.workflow_tracker import WorkflowTracker


class DeadJobs:
    """Lets the engine store further messages in each commit that dead-letters jobs.

    Operations only report the jobs, so the result does not depend on how a job failed.
    """

    def __init__(self) -> None:
        #: The messages that the job group has dead-lettered in the current commit.
        self.seqs: list[int] = []
        #: Receives them after the commit's last operation. The engine sets it.
        self.before_commit: Callable[[Transaction, list[int]], object] = lambda *_: None
        #: The changes to the engine's memory that it has left for the end of the commit.
        self.after_commit: list[Callable[[], object]] = []

    def flush(self, tx: Transaction) -> None:
        """Call `before_commit`."""
        seqs, self.seqs = self.seqs, []
        self.before_commit(tx, seqs)

    def discard(self) -> None:
        """Forget a commit that was rolled back or interrupted."""
        self.seqs, self.after_commit = [], []


class Transaction:
    """What an operation can use. One instance serves all commits, under the writer lock."""

    def __init__(
        self,
        connection: Connection,
        catalogue: Catalogue,
        epoch: int,
        take_seqs: Callable[[int], int],
    ) -> None:
        self.connection = connection
        self.execute = connection.execute
        #: Operations keep this cache up to date. The store reloads it after a rollback.
        self.catalogue = catalogue
        self.epoch = epoch
        #: Reserves a number of consecutive seqs and returns the first.
        self.take_seqs = take_seqs
        self.workflows = WorkflowTracker(connection)
        self.dead_jobs = DeadJobs()
        #: The number of attempts that a dead letter keeps.
        self.attempts_kept = LIMITS.attempts_kept
        #: Whether the database can number new messages itself, from the highest seq.
        self.has_rowids = True
        #: If reading a result takes a round trip, the calls that `receive` has postponed.
        self.postponed: list[Callable[[], object]] | None = None
        #: The value of `delivery.closed` for the current commit.
        self.closing = 0
        #: The highest session id assigned. The ids of removed sessions are not reused.
        self.last_session = 0
        #: Sessions of this epoch that have had no delivery, and can be deleted when they close.
        self.unused_sessions: set[int | None] = set()
        #: The cache of `session_name`. Opening a session, which can rename it, clears the cache.
        self.session_names: dict[int | None, str | None] = {}

    def receive(
        self, cursors: Iterable[Cursor], receiver: Callable[[Iterable[Cursor]], object]
    ) -> None:
        """Run statements now, and pass their cursors to `receiver`, possibly after the commit."""
        if self.postponed is None:
            receiver(cursors)
        else:
            self.postponed.append(partial(receiver, list(cursors)))

    def session_name(self, session: int | None) -> str | None:
        """Return the name of a session, or None if it does not exist."""
        if session not in self.session_names:
            row = self.execute("SELECT name FROM session WHERE id=?", (session,)).fetchone()
            self.session_names[session] = row[0] if row else None
        return self.session_names[session]

    def note_settled(self, group: int, seqs: Iterable[int]) -> None:
        """Report messages that a group has settled, in case they are parents or children."""
        if queues := self.workflows.queues:
            row = self.catalogue.groups.get(group)
            if row is not None and row.queue in queues:
                self.workflows.note_ended(seqs)

    def note_dead(self, group: GroupRow, seqs: Sequence[int]) -> None:
        """Like `note_settled`, for new dead letters, which may have failure handlers."""
        self.note_settled(group.id, seqs)
        if group.name == JOB_GROUP:
            self.dead_jobs.seqs += seqs

    def closing_of(self, group: int) -> int | None:
        """Return `closing` if the group's queue keeps its delivery history."""
        return self.closing if group in self.catalogue.retained else None


class Op:
    """Base class of operations. Fields described under "Result" are set by `Store.commit`.

    They are msgspec structs, which are ten times faster to define at import than dataclasses.
    """

    __slots__ = ()

    def execute(self, tx: Transaction) -> None:  # noqa: ARG002
        """Run the operation's SQL and set its results. It may be repeated after a rollback."""
        raise TypeError(f"{type(self).__name__} does not implement execute()")

    def changed_seqs(self) -> Iterable[int] | None:
        """Return the messages whose watchers the commit must wake, or None for all of them.

        By default, these are in the field `seq` or `seqs`. An operation that changes the state,
        progress or children of other unfinished jobs must override this.
        """
        seq = getattr(self, "seq", None)
        return (getattr(self, "seqs", None) or ()) if seq is None else (seq,)

    def execute_alone(self, tx: Transaction) -> int:  # noqa: ARG002
        """Run as the only operation of a commit, if there is a fast path for this case.

        Return the estimated number of pages written, or 0 to have `execute` called instead. A
        fast path must not use `tx.closing`, `tx.take_seqs` or `tx.workflows.note_ended`.
        """
        return 0
