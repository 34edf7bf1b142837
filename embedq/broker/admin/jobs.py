"""RPC methods for the calls of jobs."""

from __future__ import annotations

from embedq.broker.core import StoreOnlyTask
from embedq.broker.jobs import blockers, result_waits, spark_writes, tasks as job_tasks, waiting
from embedq.broker.jobs.run_now import run_now
from embedq.broker.producer_admin.base import AdminBase, recorded
from embedq.storage.ops import SaveProgress
from embedq.storage.ops.job_logs import SaveLogs
from embedq.storage.read import job_scan as job_scans, jobs as job_queries, reopening
from embedq.storage.read.job_logs import AttemptLines, LogChunk
from embedq.storage.read.jobs import JobProgress, JobRecord


class JobAdmin(AdminBase):
    """Finds, awaits and cancels jobs, and stores the reports of their runs."""

    def job_get(self, seq: int) -> JobRecord | None:
        """Return a job, or None if it does not exist or has expired."""
        record = job_tasks.observe_job(self._engine, seq)
        if record is not None and self._engine.quotas.by_name:
            record.quota = blockers.delaying_quota(self._engine, record)
        return record

    def job_blockers(self, seq: int) -> blockers.Blockers | None:
        """Return what prevents the delivery of a job, or None unless it is waiting."""
        return blockers.host_blockers(self._engine, seq)

    def job_list(
        self,
        state: str | None,
        name: str | None,
        queue: str | None,
        before: int | None,
        limit: int,
    ) -> list[JobRecord]:
        """Return a page of jobs, newest first."""
        with self._engine.prefetched.recalled(self._engine.queues.get(queue or "")):
            return self._engine.reader.job_list(
                state, name, queue, before, limit, live_spans=self._spans
            )

    def job_scan(
        self, selection: job_scans.JobFilter, before: int | None, limit: int
    ) -> job_scans.ScanResult:
        """Return up to `limit` of the next jobs that may match, or count them if it is 0."""
        engine = self._engine
        if selection.words and selection.state is None:  # a long search must not stop prefetching
            found = engine.reader.job_scan(selection, before, limit, live_spans=self._spans)
            if all(record.state != "running" for record in found.records):
                return found
        with engine.prefetched.recalled(engine.queues.get(selection.queue or "")):
            return engine.reader.job_scan(selection, before, limit, live_spans=self._spans)

    def job_backlog(self, limit: int) -> list[job_queries.Backlog]:
        """Count the oldest `limit` unfinished calls by queue and job name."""
        return self._engine.reader.read(job_queries.backlog, limit, self._spans)

    def _spans(self, queue: str) -> list[tuple[int, int]]:
        state = self._engine.queues.get(queue)
        return [] if state is None else state.spans()

    def job_first_seq(self, seq: int) -> int:
        """Return the seq that a job had before its redrives."""
        return self._engine.reader.read(job_queries.first_seq, seq)

    def job_reopenable(self, seqs: list[int]) -> dict[int, reopening.Reopenable]:
        """Return the names that a redrive can reopen in those of `seqs` that are failed jobs."""
        return self._engine.reader.read(reopening.reopenable, seqs)

    @recorded
    def job_run_now(self, seqs: list[int]) -> list[int]:
        """Make jobs due now, and return those of `seqs` that were delayed or in a backoff."""
        return run_now(self._engine, seqs, with_steps=True)

    def job_cancel(
        self, seq: int, *, force: bool = False, cleanup: bool = False
    ) -> JobRecord | None:
        """Cancel a waiting job, or with `force` a running one, and return its record.

        With `cleanup`, a job that has started is asked to compensate instead.
        """
        return job_tasks.cancel_job(self._engine, seq, force=force, cleanup=cleanup)

    def job_finish_cleanup(self, queue: str, seq: int, token: int) -> None:
        """Cancel a job that has compensated. Raises StaleLease."""
        job_tasks.finish_cleanup(self._engine, queue, seq, token)

    def job_wait(self, seq: int, timeout: float) -> None:
        """Wait until a job finishes, for at most `timeout` seconds or one minute."""
        waiting.wait_for_job(self._engine, seq, timeout)

    async def _async_job_wait(self, seq: int, timeout: float) -> None:
        await waiting.await_job(self._engine, seq, timeout)

    def job_watch(self, seq: int, seen: bytes, timeout: float) -> bool:
        """Wait until a job's fingerprint may differ from `seen`, for at most two minutes.

        Returns False if the time has passed without a change.
        """
        return waiting.wait_for_change(self._engine, seq, seen, timeout)

    async def _async_job_watch(self, seq: int, seen: bytes, timeout: float) -> bool:
        return await waiting.await_change(self._engine, seq, seen, timeout)

    def job_report_wait(self, queue: str, seq: int, token: int, awaited: int) -> None:
        """Stop a running job from blocking the job `awaited`, whose result it waits for."""
        result_waits.report_wait(self._engine, queue, seq, token, awaited)

    def job_report_write(self, seq: int, seconds: float) -> None:
        """For `seconds`, show in a job's status that its stop waits for a Spark write."""
        spark_writes.report_write(self._engine, seq, seconds)

    def take_write_turn(self, key: str, owner: str, seconds: float, *, is_renewal: bool) -> bool:
        """Reserve a target of Spark writes for `seconds`, unless another owner has it."""
        return spark_writes.take_turn(self._engine, key, owner, seconds, is_renewal=is_renewal)

    def job_record_start(self, queue: str, seq: int, token: int, run_id: int) -> bool:
        """Store a run's start marker. Return False if another run has one. Raises StaleLease."""
        return job_tasks.record_start(self._engine, queue, seq, token, run_id)

    def job_withdraw_start(self, queue: str, seq: int, token: int, run_id: int) -> None:
        """Delete the start marker of a run that has not called its function."""
        job_tasks.withdraw_start(self._engine, queue, seq, token, run_id)

    def job_save_progress(self, queue: str, seq: int, token: int, report: JobProgress) -> None:
        """Store a job's progress. Raises StaleLease unless `token` is its current lease."""
        job_tasks.commit_fenced(self._engine, queue, seq, token, SaveProgress(seq, report))

    def job_logs(self, seq: int) -> list[AttemptLines]:
        """Return the stored log records of a job, by attempt."""
        return self._engine.reader.job_logs(seq)

    def job_save_logs(self, chunks: list[tuple[int, LogChunk]]) -> None:
        """Add records to the logs of the jobs that exist. Records that are known are skipped."""
        size = sum(len(chunk.lines) for _, chunk in chunks)
        self._engine.writer.run(StoreOnlyTask(SaveLogs(chunks, is_late=True), size))
