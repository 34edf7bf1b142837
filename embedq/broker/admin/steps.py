"""RPC methods for the journal of a job and its steps."""

from __future__ import annotations

from embedq.broker.core import StoreOnlyTask
from embedq.broker.jobs import running_steps, tasks as job_tasks
from embedq.broker.producer_admin.base import AdminBase
from embedq.storage.ops import EndStep, Op, SaveStep, timeline as timeline_ops
from embedq.storage.ops.jobs import SaveLateStep
from embedq.storage.ops.journal import (
    HandleStepErrors,
    SaveCause,
    SaveCode,
    SaveObservations,
    SaveStepErrors,
)
from embedq.storage.read import jobs as job_queries, journal, outline, timeline


class StepAdmin(AdminBase):
    """Reads and writes the results, errors and timeline of steps."""

    def job_journal(self, seq: int, *, with_order: bool = False) -> journal.StoredJournal:
        """Return the stored outcomes of a job's steps and waits."""
        now = self._engine.now_ms()
        return self._engine.reader.read(journal.load, seq, now, with_order=with_order)

    def job_outline(self, seq: int) -> outline.Outline:
        """Return the names in a job's journal."""
        return self._engine.reader.read(outline.load, seq)

    def job_replace_code(self, queue: str, seq: int, token: int, code: journal.StoredCode) -> None:
        """Replace the digests of a job's code. Raises StaleLease."""
        job_tasks.commit_fenced(
            self._engine, queue, seq, token, SaveCode(seq, code, replaces=True)
        )

    def job_step_error(self, seq: int, name: str, number: int) -> bytes:
        """Return the exception of a step, which the journal has omitted."""
        return self._engine.reader.read(journal.step_error, seq, name, number)

    def job_save_observations(
        self,
        queue: str,
        seq: int,
        token: int,
        turns: list[journal.Turn],
        attempts: dict[str, int] | None,
    ) -> None:
        """Store the order of outcomes, and the attempts that a job has read. Raises StaleLease."""
        op = SaveObservations(seq, turns, attempts)
        job_tasks.commit_fenced(self._engine, queue, seq, token, op)

    def job_save_step_errors(
        self,
        queue: str,
        seq: int,
        token: int,
        errors: list[journal.StepError],
        code: journal.StoredCode | None = None,
    ) -> None:
        """Store errors of steps, and add the digests of their callers. Raises StaleLease."""
        added = [] if code is None else [SaveCode(seq, code)]
        op = SaveStepErrors(seq, errors)
        job_tasks.commit_fenced(self._engine, queue, seq, token, op, *added)

    def job_handle_step_errors(
        self, queue: str, seq: int, token: int, errors: list[tuple[str, int]]
    ) -> None:
        """Record that a job has continued after stored errors of steps. Raises StaleLease."""
        job_tasks.commit_fenced(self._engine, queue, seq, token, HandleStepErrors(seq, errors))

    def job_save_cause(self, queue: str, seq: int, token: int, cause: journal.Cause) -> None:
        """Record the entries of the journal that fail the current attempt. Raises StaleLease."""
        job_tasks.commit_fenced(self._engine, queue, seq, token, SaveCause(seq, cause))

    def job_step_result(self, seq: int, name: str) -> bytes:
        """Return the result of a finished step."""
        return self._engine.store.query(lambda db: job_queries.step_result(db, seq, name))

    def job_save_step(  # noqa: PLR0917
        self,
        queue: str,
        seq: int,
        token: int,
        name: str,
        result: bytes,
        run_ms: int | None = None,
        turn: int | None = None,
        parent: str | None = None,
        code: journal.StoredCode | None = None,
        is_first: bool = False,  # noqa: FBT001, FBT002
    ) -> None:
        """Store a step's result, and add the digests of its callers. Raises StaleLease.

        If the step `is_first`, the start of its run is stored as that of the workflow.
        """
        added: list[Op] = [] if code is None else [SaveCode(seq, code)]
        if is_first:
            added.append(job_tasks.workflow_start(self._engine, queue, seq))
        op = SaveStep(seq, name, self._engine.now_ms(), result, run_ms, turn, parent)
        job_tasks.commit_fenced(self._engine, queue, seq, token, op, *added)

    def job_save_late_step(  # noqa: PLR0917
        self,
        seq: int,
        attempt: int,
        name: str,
        result: bytes,
        continuations: int = 0,
        turn: int | None = None,
        parent: str | None = None,
        code: journal.StoredCode | None = None,
    ) -> None:
        """Store the result of a failed attempt's step, unless another attempt has started."""
        step = SaveStep(seq, name, self._engine.now_ms(), result, turn=turn, parent=parent)
        self._engine.writer.run(StoreOnlyTask(SaveLateStep(step, attempt, continuations, code)))

    def job_start_step(self, queue: str, seq: int, token: int, name: str) -> bool:
        """Record the start of a step, and return whether the queue keeps a history.

        Without one, a run reports only its first step, and the first one after each failure.
        """
        return job_tasks.start_step(self._engine, queue, seq, token, name)

    def job_fail_step(self, queue: str, seq: int, token: int, name: str) -> None:
        """Record that a started step has raised an exception."""
        op = EndStep(seq, name, self._engine.now_ms(), failed=True)
        job_tasks.commit_fenced(self._engine, queue, seq, token, op)

    def job_save_step_failures(
        self, queue: str, seq: int, token: int, attempt: int, failures: list[timeline.StepFailure]
    ) -> None:
        """Store failed calls of steps for the timeline. Raises StaleLease."""
        op = timeline_ops.SaveStepFailures(seq, attempt, failures)
        job_tasks.commit_fenced(self._engine, queue, seq, token, op)

    def job_report_steps(self, reports: list[running_steps.StepReport]) -> None:
        """Replace the running steps that the timelines of some jobs show."""
        running_steps.report(self._engine, reports)

    def job_timeline(self, seq: int) -> timeline.TimelineRecord:
        """Return the latest steps and waits of a job, and the workers of its attempts."""
        with self._engine.prefetched.recalled(None, [seq]):
            running = running_steps.start_times(self._engine, seq)
            reader = self._engine.reader
            return reader.read_status(timeline.load, seq, reader.now_ms(), running)
