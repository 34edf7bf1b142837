"""`Store`: the base class of all stores, with their transactions, seq allocation and queries.

`commit` requires the writer lock. Read methods may be called from any thread unless they state
otherwise. Seqs are assigned in commit order and never reused. tests/conformance verifies each
subclass.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Any, TypeVar

from embedq.envelope.ids import new_store_key, wait_for_seq_limit
from embedq.errors import (
    EmbedqError,
    ForkedBroker,
    GroupNotFound,
    StorageError,
    StoreBusy,
    StoreFailed,
    copy_error,
)
from embedq.policy import QueuePolicy
from embedq.storage import statements as sql
from embedq.storage.catalogue import Catalogue
from embedq.storage.connection import DECODE_ERRORS, ERRORS, translate_error
from embedq.storage.database import Connection
from embedq.storage.epochs import CLOSING_SHIFT, EpochStart, record_start
from embedq.storage.ops import (
    Ack,
    DeleteQueue,
    Op,
    PutPlain,
    PutRows,
    SaveState,
    Transaction,
    execute_acks,
)
from embedq.storage.ops.base import DeadJobs
from embedq.storage.read import expiry, queries
from embedq.storage.rows import (
    Chunk,
    CrashReport,
    DeadRow,
    DeliveryRow,
    DueChunk,
    GroupRow,
    Load,
    LoadDue,
    QueueRow,
    Stored,
    Tally,
    Waiting,
)
from embedq.storage.staged import SinkRow, StageRow
from embedq.storage.workflow_tracker import WorkflowTracker
from embedq.support.fork import immortalise

if TYPE_CHECKING:
    from embedq.storage.backup import BackupReport, Lock

T = TypeVar("T")

#: Seqs are reserved on disk in blocks, so that most puts write only their own row.
SEQ_BLOCK = 10_000

#: Errors that a statement can raise, including those for values that cannot be bound.
_STATEMENT_ERRORS = (*ERRORS, MemoryError, OverflowError, TypeError, ValueError)

PAGE_SHIFT = 12


class Store(ABC):
    """Stores messages, deliveries and dead letters. The engine decides what to deliver.

    After StoreFull or StoreBusy nothing was changed and the call can be retried. After StoreFailed
    or StoreCorrupt the store has stopped and must be reopened.
    """

    key: bytes  # 16 bytes, fixed per database; message ids are derived from it
    epoch: int  # incremented each time the database is opened
    epoch_starts: list[EpochStart]  # the recent epochs, which end with this one
    clean: bool  # whether the saved counts were exact at open
    last_seq: int  # the last seq assigned, or an upper bound from earlier epochs
    refused: int  # the number of commits that are known to have failed without effect
    is_local: bool = True  # whether every host of this database runs on this machine
    is_lost: bool = False  # whether it has stopped without knowing the outcome of its last commit
    lost_groups: Sequence[range] = ()  # the group ids that may have been issued in lost commits
    workflows: WorkflowTracker  # applies the endings of jobs to their parents and children
    dead_jobs: DeadJobs  # reports the jobs that a commit dead-letters
    deaths: dict[int, CrashReport]  # the most recent crash reports of earlier hosts, by epoch

    def __init__(self, connection: Connection, name: str) -> None:
        self.connection = connection
        self.refused = 0
        self.deaths = {}
        #: Called just before a group commit waits for the disk. It must not raise.
        self.before_sync: Callable[[], object] | None = None
        self._name = name
        self._execute = connection.execute
        self._stopped: EmbedqError | None = None
        self._commits = 0
        self._open()

    @abstractmethod
    def commit(self, batch: Sequence[Op]) -> None:
        """Apply all operations in order, atomically and durably.

        A failed commit increments `refused`. If an exception does not increment it, the outcome is
        unknown until `settle_interrupted` is called.
        """

    @abstractmethod
    def put(self, op: PutPlain | PutRows) -> bool:
        """Commit one put, and return whether `after_commit` needs to be called."""

    @abstractmethod
    def after_commit(self) -> None:
        """Run any due checkpoint, after callers were notified. Requires the writer lock."""

    @abstractmethod
    def record_crashes(self) -> None:
        """Enable the crash log. Called when consumers start."""

    @abstractmethod
    def begin_tally(self) -> Callable[[], Tally]:
        """Take a snapshot and return a function that counts it. Requires the writer lock.

        Call the function without the lock, because it may take seconds.
        """

    @abstractmethod
    def check_health(self) -> None:
        """Check that the files still exist and the disk has space. Called once a second."""

    @abstractmethod
    def compact(self, pages: int, *, idle: bool = True) -> None:
        """Checkpoint and release up to `pages` free pages. Requires the writer lock.

        Unless `idle` is true, it does nothing if fewer pages are free, since they may be reused.
        """

    @abstractmethod
    def backup(
        self,
        lock: Lock,
        target: str | os.PathLike[str],
        *,
        settle: Callable[[], object],
        overwrite: bool = False,
        progress: Callable[[int, int], object] | None = None,
    ) -> BackupReport:
        """Copy the committed data to a new file; see `embedq.storage.backup.backup`."""

    @abstractmethod
    def close(self, *, clean: bool) -> None:
        """Close the store. `clean` records that no work was left unfinished."""

    @abstractmethod
    def _read(self, query: Callable[[Connection], T]) -> T:
        """Run a query on committed data. Safe to call from any thread."""

    @abstractmethod
    def _load_crash_reports(self, last: int) -> None:
        """Fill `deaths`, inside the transaction that starts the epoch after `last`."""

    def _open(self) -> None:
        """Start a new epoch and reserve seqs, so that none is reused after a crash."""
        self._execute(sql.BEGIN)
        last: int = self._meta("epoch") or 0
        (key,) = self._execute(sql.STORE_KEY).fetchone() or (None,)
        is_new = key is None
        self.clean = is_new or bool(self._meta("clean"))
        if key is None:
            key = new_store_key()
            self._execute(sql.STORE_KEY_SET, (key,))
        self.key = key
        self.epoch = last + 1
        self._load_crash_reports(last)
        self.last_seq = self._resume(self._meta("seq_reserved") or 0, is_new=is_new)
        self.epoch_starts = record_start(self.connection, self.epoch, self.last_seq)
        self._set_meta("epoch", self.epoch)
        self._set_meta("clean", 0)
        self._reserve(self.last_seq + SEQ_BLOCK)
        self._execute(sql.COMMIT)
        self._reserved = self.last_seq + SEQ_BLOCK
        self._ceiling = self._reserved
        self._exact = False
        self._tx = Transaction(
            self.connection, Catalogue(*self.catalogue()), self.epoch, self._take_seqs
        )
        self.workflows = self._tx.workflows
        self.dead_jobs = self._tx.dead_jobs

    def _resume(self, reserved: int, *, is_new: bool) -> int:
        """Return the seq after which the epoch starts, inside the transaction that starts it."""
        del is_new
        return reserved

    def _reserve(self, seq: int) -> None:
        """Record that the seqs up to `seq` may be issued; called inside a transaction."""
        wait_for_seq_limit(seq)
        self._set_meta("seq_reserved", seq)

    def keep_attempts(self, count: int) -> None:
        """Set the number of attempts that a new dead letter keeps."""
        self._tx.attempts_kept = count

    def _meta(self, key: str) -> Any:  # noqa: ANN401
        row = self._execute(sql.META_GET, (key,)).fetchone()
        return None if row is None else row[0]

    def _set_meta(self, key: str, value: object) -> None:
        self._execute(sql.META_SET, (key, value))

    def _commit_group(self, batch: Sequence[Op]) -> int:  # noqa: C901, PLR0912 - for speed
        """Run a batch in one transaction and return roughly how many pages it wrote."""
        execute = self._execute
        execute(sql.BEGIN)
        tx = self._tx
        is_alone = len(batch) == 1 and not self._exact and tx.postponed is None
        if is_alone and (pages := batch[0].execute_alone(tx)):
            execute(sql.COMMIT)
            return pages
        self._commits += 1
        tx.closing = (self.epoch << CLOSING_SHIFT) | self._commits
        if self._exact:
            self._set_meta("clean", 0)
        singles: list[object] = []
        acks: dict[tuple[int, int], list[Ack]] = {}
        pages = 2
        exact = False
        for op in batch:
            if isinstance(op, PutPlain):
                pages += self._put_plain(op, singles)
            elif isinstance(op, Ack):
                acks.setdefault((op.group, op.ended), []).append(op)
                pages += 1 + (len(op.seqs) >> 2)
            else:
                if singles and isinstance(op, DeleteQueue):  # it must see the earlier puts
                    self._insert_singles(singles)
                op.execute(tx)
                pages += getattr(op, "pages", 2)
                exact |= isinstance(op, SaveState) and op.exact
        if singles:
            self._insert_singles(singles)
        for same in acks.values():
            execute_acks(tx, same)
        tx.workflows.flush()
        if tx.dead_jobs.seqs:
            tx.dead_jobs.flush(tx)
        if exact:
            self._set_meta("clean", 1)
            self._set_meta("seq_reserved", self.last_seq)
        if self.before_sync is not None:
            self.before_sync()
        execute(sql.COMMIT)
        if exact:
            self._reserved = self.last_seq
        self._exact = exact
        self._ceiling = 0 if exact else self._reserved
        return pages

    def _insert_singles(self, singles: list[object]) -> None:
        for start, size in sql.split_rows(len(singles) // 6):
            self._execute(sql.insert_singles(size), singles[6 * start : 6 * (start + size)])
        singles.clear()

    def _put_plain(self, op: PutPlain, singles: list[object]) -> int:
        """Insert a put, or add a single message to `singles`. Return the estimated page count."""
        items = op.items
        if op.count == 1:
            op.first = self._take_seqs(1)
            singles += (op.first, op.queue, op.put_at, op.kind, *items)
        else:
            op.execute(self._tx)
        return 1 + (len(items[1]) * op.count >> PAGE_SHIFT)  # type: ignore[arg-type]

    def _take_seqs(self, count: int) -> int:
        """Return the first of `count` new seqs; called inside a transaction."""
        first = self.last_seq + 1
        self.last_seq += count
        if self.last_seq > self._reserved:
            reserved = self.last_seq + SEQ_BLOCK
            self._reserve(reserved)
            self._reserved = reserved
        return first

    def _abort(self, error: Exception) -> StorageError:
        """Roll back a failed commit, and return or raise the error for the caller.

        A non-SQLite exception outside a transaction is asynchronous, for example from a signal
        handler. The commit may then have succeeded, so it is not counted in `refused`.
        """
        not_committed = self.connection.in_transaction or isinstance(error, ERRORS)
        try:
            self._roll_back()
        except ERRORS as second:
            # Any other exception, such as a second one from a signal handler, propagates without
            # being counted in `refused`, so the writer repeats the rollback on the next call.
            failure = StoreFailed(f"{self._name}: rollback of a failed commit failed: {second}")
            self.stop(failure)
            raise copy_error(self._stopped or failure) from error
        self.refused += not_committed
        if isinstance(error, EmbedqError) or not isinstance(error, _STATEMENT_ERRORS):
            raise error
        if isinstance(error, MemoryError):
            raise StoreBusy(
                f"{self._name}: SQLite is out of memory", hint="free memory and retry"
            ) from error
        if not isinstance(error, ERRORS):
            # SQLite cannot bind a value that input validation should have rejected.
            raise StorageError(f"{self._name}: the operation cannot be stored: {error}") from error
        return self._translate(error)

    def _roll_back(self) -> None:
        # SQLite rolls back automatically after most errors, and a second ROLLBACK would fail.
        if self.connection.in_transaction:
            self._execute(sql.ROLLBACK)
        self._reload()

    def _reload(self) -> None:
        """Reload cached state that a rolled-back operation may have changed."""
        self.workflows.reload()
        self.dead_jobs.discard()
        self._reserved = self._meta("seq_reserved") or 0
        self._exact = bool(self._meta("clean"))
        self._ceiling = 0 if self._exact else self._reserved
        self._tx.catalogue = Catalogue(*self.catalogue())

    @property
    def stopped(self) -> EmbedqError | None:
        """The error that stopped the store, or None."""
        return self._stopped

    def settle_interrupted(self) -> None:
        """Roll back an interrupted transaction, if any, and reload the committed state."""
        if self._stopped is not None:
            raise copy_error(self._stopped)
        try:
            self._roll_back()
            highest = self._execute("SELECT max(seq) FROM msg").fetchone()[0] or 0
        except ERRORS as error:
            translated = translate_error(error, self._name)
            self.stop(translated)
            raise translated from error
        self.last_seq = max(self.last_seq, highest)

    def stop(self, reason: StorageError) -> None:
        """Make all later calls raise `reason`, unless the store has already stopped."""
        if self._stopped is None:
            self._stopped = reason
        self._ceiling = -1  # disables the fast path in `put`

    def _query_writer(self, query: Callable[[Connection], T]) -> T:
        """Run a query on the write connection. The caller must hold the writer lock."""
        if self._stopped is not None:
            raise copy_error(self._stopped)
        try:
            return query(self.connection)
        except ERRORS as error:
            raise self._translate(error) from error
        except DECODE_ERRORS as error:
            raise translate_error(error, self._name) from error

    def _translate(self, error: Exception) -> StorageError:
        translated = translate_error(error, self._name)
        if translated.code in {"store_corrupt", "store_failed"}:
            self.stop(translated)
        return translated

    def _group(self, group: int) -> GroupRow:
        try:
            return self._tx.catalogue.groups[group]
        except KeyError:
            raise GroupNotFound(f"{self._name} has no consumer group with id {group}") from None

    def query(self, query: Callable[[Connection], T]) -> T:
        """Run a read-only query on a snapshot no older than the call."""
        return self._read(query)

    def catalogue(self) -> tuple[list[QueueRow], list[GroupRow]]:
        """Return all queues and groups, with the counts that were saved last."""
        return self._query_writer(
            lambda db: queries.catalogue(db, self.last_seq, QueuePolicy.decode)
        )

    def load(self, request: Load) -> Chunk:
        """Return waiting messages from snapshots no older than the call.

        A long range is split into several snapshots.
        """
        group = self._group(request.group)
        fresh: list[int] = []
        others: list[Waiting] = []
        after = request.after
        while after < request.upto and len(fresh) + len(others) < request.limit:
            part = request._replace(after=after, limit=request.limit - len(fresh) - len(others))
            chunk = self._read(
                partial(queries.load, request=part, queue=group.queue, floor=group.floor)
            )
            fresh += chunk.fresh
            others += chunk.others
            after = chunk.after
        return Chunk(fresh, others, max(after, request.after))

    def load_due(self, request: LoadDue) -> DueChunk:
        """Return delayed messages or retries from a snapshot no older than the call."""
        group = self._group(request.group)
        return self._read(lambda db: queries.load_due(db, request, group.queue, group.floor))

    def next_of_key(self, group: int, key: str, after: int) -> Waiting | None:
        """Return an ordering key's next unsettled message. Requires the writer lock."""
        row = self._group(group)
        lowest = max(after, row.floor)
        return self._query_writer(
            lambda db: queries.next_of_key(db, group, row.queue, key, lowest)
        )

    def undelivered_of_key(
        self, group: int, key: str, after: int, limit: int, now: int
    ) -> list[int]:
        """Return up to `limit` next seqs of an ordering key. Requires the writer lock.

        Stops before the first message that is delayed at `now` or has a delivery to the group.
        """
        row = self._group(group)
        values = (now, group, row.queue, key, max(after, row.floor), limit)
        found = self._query_writer(lambda db: db.execute(sql.KEY_RUN, values).fetchall())
        return [seq for seq, _ in takewhile(lambda each: not each[1], found)]

    def latest(self, group: int, seq: int) -> DeliveryRow | None:
        """Return a message's latest delivery to a group. Requires the writer lock.

        Return None if the message was never delivered, is settled, or does not exist.
        """
        row = self._group(group)
        return self._query_writer(lambda db: queries.latest(db, group, seq, row.queue, row.floor))

    def open_deliveries(self, group: int, seqs: Iterable[int]) -> dict[int, int]:
        """Return {seq: counter} for open deliveries of this epoch. Requires the writer lock."""
        wanted = list(seqs)
        return self._query_writer(lambda db: queries.open_among(db, group, self.epoch, wanted))

    def messages(self, seqs: Sequence[int]) -> list[Stored]:
        """Return the messages that exist, in any order, without verifying checksums."""
        return self._read(lambda db: queries.messages(db, seqs))

    def expired(
        self, now: int, limit: int, after: expiry.Position = expiry.START
    ) -> list[tuple[int, int]]:
        """Return (seq, queue) of unsettled, expired messages after a position, oldest first."""
        return self._read(lambda db: expiry.expired(db, now, limit, after))

    def unsettled(self, seq: int) -> list[int]:
        """Return the groups of the message's queue that have not settled it."""
        rows = self._read(lambda db: db.execute(sql.UNSETTLED_GROUPS, (seq,)).fetchall())
        return [row[0] for row in rows]

    def put_before(self, queue: int, after: int, upto: int, time_ms: int) -> int | None:
        """Return the highest seq such that all messages in (after, seq] predate `time_ms`.

        The result is at most `upto`, or None if the queue has no such message.
        """
        return self._read(lambda db: queries.put_before(db, queue, after, upto, time_ms))

    def range(self, queue: int, after: int, limit: int) -> list[Stored]:
        """Return messages of a queue in seq order, whatever their state (peek, replay)."""
        return self._read(lambda db: queries.message_range(db, queue, after, limit))

    def deliveries(self, seq: int) -> list[DeliveryRow]:
        """Return every recorded delivery of a message, by group and attempt."""
        return self._read(lambda db: queries.deliveries(db, seq))

    def dead(self, queue: int, after: int, limit: int) -> list[DeadRow]:
        """Return a queue's dead letters with an id above `after`, oldest first."""
        return self._read(lambda db: queries.dead(db, queue, after, limit))

    def dead_letter(self, seq: int, group: int) -> DeadRow | None:
        """Return one dead letter."""
        return self._read(lambda db: queries.dead_letter(db, seq, group))

    def sink(self, queue: int, name: str) -> SinkRow | None:
        """Return the latest batch that a sink published to a queue. Requires the writer lock."""
        return self._query_writer(lambda db: queries.sink(db, queue, name))

    def staged(self, name: str | None = None) -> list[StageRow]:
        """Return the staged chunks of one sink or all sinks, sorted by sink, token and number."""
        return self._read(lambda db: queries.staged(db, name))

    def find_sessions(self, tokens: Iterable[bytes]) -> dict[bytes, int]:
        """Return the ids of the sessions that have these tokens."""
        wanted = list(tokens)
        return self._read(lambda db: queries.find_sessions(db, wanted))

    def closed_sessions(self) -> set[int]:
        """Return the ids of sessions that can no longer be resumed."""
        return self._read(lambda db: queries.closed_sessions(db, self.epoch))

    def named_sessions(self) -> set[int]:
        """Return the ids of sessions referenced by deliveries. Slow: do not hold the lock."""
        return self._read(queries.referenced_sessions)

    def session_names(self, ids: Iterable[int]) -> dict[int, str]:
        """Return the names of sessions, for display."""
        wanted = list(ids)
        return self._read(lambda db: queries.session_names(db, wanted))

    def forked_in_child(self) -> None:
        """Disable the store without closing its connection, which could delete the live WAL."""
        self._stopped = ForkedBroker(
            f"the store {self._name} belongs to the parent process and cannot be used after fork"
        )
        immortalise(self.connection)
