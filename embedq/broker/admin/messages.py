"""RPC methods for the messages of a queue."""

from __future__ import annotations

from embedq.broker.claims import successors
from embedq.broker.core import Progress, StoreOnlyTask
from embedq.broker.dispositions import BY_ID, parse_disposition
from embedq.broker.maintenance.expiry import set_expiry
from embedq.broker.maintenance.purge import cancel_messages, purge_group, purge_queue
from embedq.broker.producer_admin.base import AdminBase, non_idempotent, recorded
from embedq.broker.settlement.settle import settle_by_seq
from embedq.envelope.ids import SEQ_MAX
from embedq.storage.ops.messages import ExtendDedupKeys, KeepLatestFileKeys, RenameFileKeys
from embedq.storage.rows import Stored


class MessageAdmin(AdminBase):
    """Reads, settles and deletes messages, and maintains their deduplication keys."""

    @recorded
    def purge(
        self,
        queue: str,
        group: str | None = None,
        progress: Progress | None = None,
        upto: int = SEQ_MAX,
    ) -> int:
        """Delete a queue's messages, or acknowledge them for one group; return their number.

        Messages with seqs above `upto` are kept.
        """
        if group is None:
            return purge_queue(self._engine, self._queue(queue), progress, upto)
        return purge_group(self._engine, self._group(queue, group), progress, upto)

    @non_idempotent
    def cancel(self, queue: str, seqs: list[int]) -> list[int]:
        """Delete messages that are not leased and return the deleted seqs."""
        return cancel_messages(self._engine, self._queue(queue), seqs)

    def peek(self, queue: str, limit: int, after: int) -> list[Stored]:
        """Return messages with seqs above `after`, in order, without leasing them."""
        self._engine.prefetched.settle_finished(self._queue(queue))
        return self._queue(queue).read(self._engine.store, after, limit)

    @non_idempotent
    def settle_by_id(
        self, queue: str, group: str, seq: int, how: str, reason: str = "", by: str = BY_ID
    ) -> None:
        """Settle a message without its lease. See `Engine.settle_by_id`.

        `how` is "ack", "nack", "reject" or "release". A rejection records `reason` and `by`.
        """
        settle_by_seq(
            self._engine, self._group(queue, group), seq, parse_disposition(how, reason, by)
        )

    def claim_successors(
        self, queue: str, group: str, heads: list[successors.KeyHead], limit: int
    ) -> list[tuple[int, Stored]]:
        """Claim messages that follow leased ones in their ordering key. See `successors`."""
        return successors.claim_successors(self._engine, self._group(queue, group), heads, limit)

    def settle_successors(
        self, queue: str, group: str, acked: dict[int, int], released: dict[int, int]
    ) -> list[int]:
        """Settle claimed successors, given as {seq: token}. Return the stale acks."""
        return successors.settle_successors(
            self._engine, self._group(queue, group), acked, released
        )

    @recorded
    def set_expiry(self, queue: str, seq: int, expires_at_ms: int | None) -> bool:
        """Set a message's expiry time, or clear it with None. Returns whether it exists."""
        return set_expiry(self._engine, self._queue(queue), seq, expires_at_ms)

    def extend_dedup_keys(self, queue: str, keys: list[tuple[str, int]]) -> list[int]:
        """Keep each key until at least its time. Return the indexes of the changed keys."""
        self._engine.writer.run(StoreOnlyTask(op := ExtendDedupKeys(self._queue(queue).id, keys)))
        return list(op.extended)

    def keep_latest_file_keys(self, queue: str, keys: list[tuple[str, str, str]]) -> None:
        """Forget the earlier contents of watched files. See `KeepLatestFileKeys`."""
        self._engine.writer.run(StoreOnlyTask(KeepLatestFileKeys(self._queue(queue).id, keys)))

    def rename_file_keys(self, queue: str, keys: list[tuple[str, int, str]]) -> None:
        """Record that watched files were removed. See `RenameFileKeys`."""
        self._engine.writer.run(StoreOnlyTask(RenameFileKeys(self._queue(queue).id, keys)))
