"""RPC methods for the waits, children and signals of workflows."""

from __future__ import annotations

from embedq.broker.jobs import batch_calls, signal_keys, suspension
from embedq.broker.producer_admin.base import AdminBase, recorded
from embedq.broker.state import WaitingRun
from embedq.storage.read import batches, workflows


class WorkflowAdmin(AdminBase):
    """Suspends and continues jobs, enqueues batches and sends signals."""

    def job_report_waiting(self, queue: str, seq: int, token: int, run: WaitingRun) -> bool:
        """Return whether a job receives a requested slot, or else may stay in memory."""
        return suspension.report_waiting(self._engine, queue, seq, token, run)

    def job_continue(
        self, queue: str, seq: int, token: int, body: bytes, headers: dict[str, str]
    ) -> None:
        """Start a job again with another call and an empty journal. Raises StaleLease."""
        suspension.continue_as(self._engine, queue, seq, token, body, headers)

    def job_enter_wait(
        self, queue: str, seq: int, token: int, request: suspension.WaitRequest
    ) -> workflows.WaitRecord | None:
        """Return a stored wait, or None. A wait that needs no suspension is stored as done."""
        return suspension.enter_wait(self._engine, queue, seq, token, request)

    def job_open_waits(
        self,
        queue: str,
        seq: int,
        token: int,
        waits: list[suspension.Opening],
        abandoned: list[str],
        suspends: bool,  # noqa: FBT001
    ) -> None:
        """Store waits with their children, and with `suspends` end the job's lease.

        The waits with the `abandoned` names no longer resume the job. Raises StaleLease.
        """
        suspension.open_waits(self._engine, queue, seq, token, waits, abandoned, suspends=suspends)

    def job_ended_waits(self, seq: int, nested: list[str]) -> suspension.EndedWaits:
        """Return the ended waits of a running job that await their turn, or are in `nested`."""
        return self._engine.reader.read(suspension.ended_waits, seq, nested)

    @recorded
    def job_enqueue_batch(self, body: batches.BatchBody, children: suspension.Children) -> int:
        """Store calls and the batch that gathers them, and return its seq. Raises QueueFull."""
        return batch_calls.enqueue_batch(self._engine, body, children)

    def job_batch_results(self, seq: int, start: int) -> batches.BatchPage | None:
        """Return the results of a batch from position `start` on, or None if it was deleted."""
        return self._engine.reader.job_batch_results(seq, start)

    def job_child_results(self, wait: int, start: int) -> workflows.ChildPage:
        """Return the next results of a finished gather, from position `start` on."""
        return self._engine.reader.read(workflows.child_page, wait, start)

    @recorded
    def job_signal(
        self, seq: int, name: str, value: bytes, key: str | None = None, *, replace: bool = False
    ) -> signal_keys.SignalOutcome | None:
        """Send a JSON value to a job, and return the outcome, or None without the job.

        A signal has no effect if the job has received one with the same name and `key`. The value
        of a failed job is replaced only with `replace`.
        """
        return signal_keys.send_signal(self._engine, seq, name, value, key, replace=replace)
