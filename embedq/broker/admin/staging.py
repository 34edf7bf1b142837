"""RPC methods for two-phase writes. See `embedq.broker.puts.staging`."""

from __future__ import annotations

from embedq.broker.producer_admin.base import AdminBase, recorded
from embedq.broker.puts.staging import (
    Published,
    batch_origin,
    newest_batch,
    put_through,
    stage_abort,
    stage_publish,
    stage_put,
)
from embedq.storage.staged import Part


class StagingAdmin(AdminBase):
    """Stages chunks of messages, and publishes each batch exactly once."""

    def stage_put(self, queue: str, sink: str, token: str, number: int, chunk: bytes) -> None:
        """Stage a chunk of messages until its batch is published."""
        stage_put(self._engine, self._queue(queue), sink, token, number, chunk)

    def stage_publish(  # noqa: PLR0917 - RPC arguments are positional
        self,
        queue: str,
        sink: str,
        batch: int,
        parts: list[Part],
        older: str = "error",
        query: str | None = None,
        origin: str | None = None,
    ) -> Published:
        """Publish a staged batch exactly once, and store its `origin` in the same commit.

        With `query`, only the same streaming query can repeat the batch.
        """
        arguments = (self._queue(queue), sink, batch, parts, older)
        return stage_publish(self._engine, *arguments, query=query, origin=origin)

    def batch_origin(self, queue: str, sink: str, batch: int) -> str | None:
        """Return the origin of a batch, if it is the latest one that the sink stored."""
        return batch_origin(self._engine, self._queue(queue), sink, batch)

    def put_through(self, queue: str, token: str, number: int, chunk: bytes) -> Published:
        """Publish a chunk immediately, exactly once per token and number."""
        return put_through(self._engine, self._queue(queue), token, number, chunk)

    def newest_batch(self, queue: str, sink: str) -> int | None:
        """Return the number of the sink's latest published batch, or None."""
        return newest_batch(self._engine, self._queue(queue), sink)

    @recorded
    def stage_abort(self, sink: str, tokens: list[str] | None = None) -> int:
        """Delete a sink's staged chunks, optionally only those of `tokens`; return the count."""
        return stage_abort(self._engine, sink, tokens)
