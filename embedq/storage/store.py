"""The `Store` interface, which tests/conformance verifies for each implementation.

`commit` requires the writer lock. Read methods may be called from any thread unless they state
otherwise. Seqs are assigned in commit order and never reused.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Protocol, TypeVar, runtime_checkable

from embedq.errors import EmbedqError, StorageError
from embedq.storage.database import Connection
from embedq.storage.epochs import EpochStart
from embedq.storage.ops import Op, PutPlain, PutRows
from embedq.storage.ops.base import DeadJobs
from embedq.storage.read import expiry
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

if TYPE_CHECKING:
    from embedq.storage.backup import BackupReport, Lock

T = TypeVar("T")


@runtime_checkable
class Store(Protocol):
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
    is_local: bool  # whether every host of this database runs on this machine
    is_lost: bool  # whether it has stopped without knowing the outcome of its last commit
    lost_groups: Sequence[range]  # the group ids that may have been issued in lost commits
    workflows: WorkflowTracker  # applies the endings of jobs to their parents and children
    dead_jobs: DeadJobs  # reports the jobs that a commit dead-letters

    @property
    def deaths(self) -> Mapping[int, CrashReport]:
        """The most recent crash reports of earlier hosts, by epoch."""

    @property
    def stopped(self) -> EmbedqError | None:
        """The error that stopped the store, or None."""

    def keep_attempts(self, count: int) -> None:
        """Set the number of attempts that a new dead letter keeps."""

    def stop(self, reason: StorageError) -> None:
        """Make all later calls raise `reason`."""

    def record_crashes(self) -> None:
        """Enable the crash log. Called when consumers start."""

    def catalogue(self) -> tuple[list[QueueRow], list[GroupRow]]:
        """Return all queues and groups, with the counts that were saved last."""

    def commit(self, batch: Sequence[Op]) -> None:
        """Apply all operations in order, atomically and durably.

        A failed commit increments `refused`. If an exception does not increment it, the outcome is
        unknown until `settle_interrupted` is called.
        """

    def put(self, op: PutPlain | PutRows) -> bool:
        """Commit one put, and return whether `after_commit` needs to be called."""

    def after_commit(self) -> None:
        """Run any due checkpoint, after callers were notified. Requires the writer lock."""

    def settle_interrupted(self) -> None:
        """Roll back the transaction of an interrupted `commit`, if it is still open."""

    def query(self, query: Callable[[Connection], T]) -> T:
        """Run a read-only query on a snapshot no older than the call."""

    def load(self, request: Load) -> Chunk:
        """Return waiting messages from a snapshot no older than the call."""

    def load_due(self, request: LoadDue) -> DueChunk:
        """Return delayed messages or retries from a snapshot no older than the call."""

    def next_of_key(self, group: int, key: str, after: int) -> Waiting | None:
        """Return an ordering key's next unsettled message. Requires the writer lock."""

    def undelivered_of_key(
        self, group: int, key: str, after: int, limit: int, now: int
    ) -> list[int]:
        """Return up to `limit` next seqs of an ordering key. Requires the writer lock.

        Stops before the first message that is delayed at `now` or has a delivery to the group.
        """

    def latest(self, group: int, seq: int) -> DeliveryRow | None:
        """Return a message's latest delivery to a group. Requires the writer lock.

        Return None if the message was never delivered, is settled, or does not exist.
        """

    def open_deliveries(self, group: int, seqs: Iterable[int]) -> dict[int, int]:
        """Return {seq: counter} for open deliveries of this epoch. Requires the writer lock."""

    def messages(self, seqs: Sequence[int]) -> list[Stored]:
        """Return the messages that exist, in any order, without verifying checksums."""

    def expired(
        self, now: int, limit: int, after: expiry.Position = expiry.START
    ) -> list[tuple[int, int]]:
        """Return (seq, queue) of unsettled, expired messages after a position, oldest first."""

    def unsettled(self, seq: int) -> list[int]:
        """Return the groups of the message's queue that have not settled it."""

    def put_before(self, queue: int, after: int, upto: int, time_ms: int) -> int | None:
        """Return the highest seq such that all messages in (after, seq] predate `time_ms`.

        The result is at most `upto`, or None if the queue has no such message.
        """

    def range(self, queue: int, after: int, limit: int) -> list[Stored]:
        """Return messages of a queue in seq order, whatever their state (peek, replay)."""

    def deliveries(self, seq: int) -> list[DeliveryRow]:
        """Return every recorded delivery of a message, by group and attempt."""

    def dead(self, queue: int, after: int, limit: int) -> list[DeadRow]:
        """Return a queue's dead letters with an id above `after`, oldest first."""

    def dead_letter(self, seq: int, group: int) -> DeadRow | None:
        """Return one dead letter."""

    def sink(self, queue: int, name: str) -> SinkRow | None:
        """Return the latest batch that a sink published to a queue. Requires the writer lock."""

    def staged(self, name: str | None = None) -> list[StageRow]:
        """Return the staged chunks of one sink or all sinks, sorted by sink, token and number."""

    def begin_tally(self) -> Callable[[], Tally]:
        """Take a snapshot and return a function that counts it. Requires the writer lock.

        Call the function without the lock, because it may take seconds.
        """

    def check_health(self) -> None:
        """Check that the files still exist and the disk has space. Called once a second."""

    def compact(self, pages: int, *, idle: bool = True) -> None:
        """Checkpoint and release up to `pages` free pages. Requires the writer lock.

        Unless `idle` is true, it does nothing if fewer pages are free, since they may be reused.
        """

    def session_names(self, ids: Iterable[int]) -> dict[int, str]:
        """Return the names of sessions, for display."""

    def closed_sessions(self) -> set[int]:
        """Return the ids of sessions that can no longer be resumed."""

    def named_sessions(self) -> set[int]:
        """Return the ids of sessions referenced by deliveries. Slow: do not hold the lock."""

    def find_sessions(self, tokens: Iterable[bytes]) -> dict[bytes, int]:
        """Return the ids of the sessions that have these tokens."""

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

    def close(self, *, clean: bool) -> None:
        """Close the store. `clean` records that no work was left unfinished."""
