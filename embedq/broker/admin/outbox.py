"""RPC methods for outbox relays. See `embedq.broker.puts.outbox`."""

from __future__ import annotations

from embedq.broker.core import StoreOnlyTask
from embedq.broker.producer_admin.base import AdminBase
from embedq.broker.producer_admin.job_declarations import register_job_queue
from embedq.storage.read import jobs as job_queries, outbox as outbox_queries


class OutboxAdmin(AdminBase):
    """Stores relayed rows exactly once, and keeps the reports of relays."""

    def outbox_generation(self) -> int:
        """Return the generation. A relay must read it before it selects rows."""
        return self._engine.store.query(outbox_queries.generation)

    def outbox_put(
        self,
        outbox: str,
        generation: int,
        queue: str,
        messages: list[outbox_queries.OutboxMessage],
    ) -> outbox_queries.Relayed:
        """Store the leading rows that fit into the queue, and skip those that were stored."""
        from embedq.broker.puts.outbox import RelayTask  # noqa: PLC0415  # lazy import

        state = self._queue(queue)
        has_jobs = any(message.is_job for message in messages)
        if has_jobs and queue not in self._engine.reader.read(job_queries.job_queues):
            register_job_queue(self._engine, queue)
        return RelayTask(self._engine, outbox, generation, state, messages).run()

    def outbox_cancel(
        self, outbox: str, generation: int, queue: str, message: outbox_queries.OutboxMessage
    ) -> outbox_queries.Relayed:
        """Store the call of a row as a cancelled job, unless the row has been relayed."""
        from embedq.broker.puts.outbox import CancelCallTask  # noqa: PLC0415  # lazy import

        return CancelCallTask(self._engine, outbox, generation, queue, message).run()

    def outbox_keys(self, outbox: str, age_ms: int, limit: int) -> list[str]:
        """Return the oldest keys that are not released and were relayed at least `age_ms` ago."""
        until = self._engine.now_ms() - age_ms
        return self._engine.reader.read(outbox_queries.unreleased_keys, outbox, until, limit)

    def outbox_release(self, keys: list[str]) -> None:
        """Release the keys of rows that no longer exist, and start a new generation."""
        from embedq.storage.ops.outbox import ReleaseOutboxKeys  # noqa: PLC0415  # lazy import

        self._engine.writer.run(StoreOnlyTask(ReleaseOutboxKeys(keys), 64 * len(keys)))

    def outbox_job(self, key: str) -> int | None:
        """Return the seq of a relayed call, 0 if its job is gone, or None for an unknown key."""
        return self._engine.reader.outbox_job(key)

    def outbox_report(self, status: outbox_queries.OutboxStatus) -> None:
        """Store a relay's report about its outbox."""
        from embedq.storage.ops.outbox import SaveOutboxReport  # noqa: PLC0415  # lazy import

        self._engine.writer.run(StoreOnlyTask(SaveOutboxReport(status)))

    def outbox_reports(self) -> list[outbox_queries.OutboxStatus]:
        """Return the latest report about each outbox."""
        return self._engine.reader.outbox_reports()
