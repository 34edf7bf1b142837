"""RPC methods for supervised streams. See `embedq.broker.streams`."""

from __future__ import annotations

from embedq.broker import streams
from embedq.broker.core import Core
from embedq.broker.monitoring import streams as stream_status
from embedq.broker.producer_admin.base import AdminBase, recorded
from embedq.storage.read import streams as stream_records
from embedq.support.locks import new_lock


class StreamAdmin(AdminBase):
    """Declares and controls streams, and stores the state of their runs."""

    def __init__(self, engine: Core) -> None:
        super().__init__(engine)
        self._stream_lock = new_lock()  # each change of a stream's record first reads it

    @recorded
    def stream_declare(self, name: str) -> None:
        """Store a stream. One that has failed or finished becomes due again."""
        with self._stream_lock:
            streams.declare(self._engine, name)

    def stream_request_run(self, name: str) -> stream_records.StreamRecord:
        """Return a stream's record, and put a message in its queue if it is due and has none."""
        with self._stream_lock:
            return streams.request_run(self._engine, name)

    def stream_report(
        self, queue: str, seq: int, token: int, record: stream_records.StreamRecord
    ) -> None:
        """Store the state of a stream's run. Raises StaleLease."""
        with self._stream_lock:
            streams.report(self._engine, queue, seq, token, record)

    def stream_claim(self, queue: str, seq: int, token: int, checkpoint: str) -> str | None:
        """Assign a checkpoint to a run's stream, and return the lock in its record.

        The record takes over the lock of a previous owner whose query may still be running.

        Raises:
            UsageError: The checkpoint belongs to a stream that is still declared.
            StaleLease: The run has ended.
        """
        with self._stream_lock:
            return streams.claim(self._engine, queue, seq, token, checkpoint)

    @recorded
    def stream_control(self, name: str, action: streams.StreamAction) -> None:
        """Pause, resume, restart or remove a stream. Raises StreamNotFound."""
        with self._stream_lock:
            streams.control(self._engine, name, action)

    def stream_list(self) -> list[stream_status.StreamStatus]:
        """Return all streams in name order."""
        return streams.statuses(self._engine)
