"""RPC methods for the views of `embedq.access`."""

from __future__ import annotations

from embedq.broker.monitoring import counts_report
from embedq.broker.producer_admin.base import AdminBase
from embedq.storage.read import browse
from embedq.storage.rows import DeadRow, DeliveryRow, Stored


class StoredDataAdmin(AdminBase):
    """Reads pages of stored messages, dead letters and deliveries."""

    def stored_counts(self) -> counts_report.CountsReport:
        """Count the stored messages and dead letters of all queues."""
        return counts_report.host_counts(self._engine)

    def message_page(self, queue: int, after: int, limit: int) -> list[Stored]:
        """Return the next messages of the queue with this id, as far as they fit in a response."""
        self._engine.prefetched.settle_finished()
        return self._engine.reader.read(browse.message_page, queue, after, limit)

    def dead_page(self, queue: int, after: int, limit: int) -> list[DeadRow]:
        """Like `dead_rows`, but return only as many dead letters as fit in a response."""
        return self._engine.reader.read(browse.dead_page, queue, after, limit)

    def deliveries(self, seqs: list[int]) -> list[DeliveryRow]:
        """Return the deliveries of some messages."""
        with self._engine.prefetched.recalled(None, seqs):
            return self._engine.reader.deliveries(seqs)

    def messages(self, seqs: list[int], body_bytes: int | None) -> list[browse.MessageRecord]:
        """Return the messages that still exist, with their bodies truncated to `body_bytes`."""
        with self._engine.prefetched.recalled(None, seqs):
            return self._engine.reader.read(browse.messages, seqs, body_bytes)

    def leased(self, queue: int, after: int, limit: int) -> list[browse.Position]:
        """Return the messages that are being handled in the queue with this id, in put order."""
        with self._engine.prefetched.recalled(None):
            return self._engine.reader.read(browse.leased, queue, after, limit)
