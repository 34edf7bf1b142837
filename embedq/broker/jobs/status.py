"""The snapshot of a job, which the host also passes to failure handlers. Datetimes are in UTC."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import Any, Literal, overload

import msgspec

from embedq.clock import from_ms
from embedq.envelope.headers import decode_headers, without_credentials
from embedq.envelope.ids import OUTBOX_ID_HEADER, MessageIds
from embedq.message import ErrorInfo, for_display
from embedq.storage.read.jobs import FINAL_STATES, JobProgress, JobRecord, JobState
from embedq.storage.read.workflows import SignalRecord, WaitKind, WaitRecord
from embedq.storage.rows import REDRIVEN_FROM
from embedq.support import child_errors, stored_result
from embedq.support.serializable import Serializable


class StepStatus(Serializable, msgspec.Struct, frozen=True):
    """A finished step or wait. `winner` is the signal name or call index that won a `first`."""

    name: str
    finished_at: datetime
    winner: str | int | None = None


class FailedAttempt(Serializable, msgspec.Struct, frozen=True):
    """A failed attempt of a job. The numbers start at 1 again after a redrive."""

    attempt: int
    started_at: datetime | None
    failed_at: datetime
    error: ErrorInfo


class ChildCounts(Serializable, msgspec.Struct, frozen=True):
    """The progress of child jobs. `failed` includes those that were cancelled or removed."""

    total: int
    succeeded: int
    failed: int

    @property
    def unfinished(self) -> int:
        """The number of children that have not ended."""
        return self.total - self.succeeded - self.failed


class WaitStatus(Serializable, msgspec.Struct, frozen=True):
    """What a suspended job waits for.

    Attributes:
        name: The name of the step.
        kind: "gather", "signal", "sleep", "first", or "retry" for the backoff of a failed step.
        started_at: When the job first reached the step.
        deadline: When the sleep ends, the retry is due or the wait times out, or None.
        children: The progress of the calls of `gather` or `first`, or None.
        signals: The names of the signals that can end the wait.
        error: The redacted `type` and `message` of a retrying step's latest error. Lists omit it.
    """

    name: str
    kind: Literal[WaitKind, "first", "retry"]
    started_at: datetime
    deadline: datetime | None
    children: ChildCounts | None
    signals: list[str] = []
    error: ErrorInfo | None = None


class SignalStatus(Serializable, msgspec.Struct, frozen=True):
    """A signal that a job has received. A value above 16 KiB is `omitted`, and `value` is None."""

    name: str
    sent_at: datetime
    value: Any
    omitted: bool = False


class JobStatus(Serializable, msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of a job.

    Attributes:
        id: The id of the job's message. A redrive or the relay of an outbox changes it.
        original_id: The id that `enqueue` returned.
        name: The name of the job function.
        queue: The queue name.
        state: "delayed", "queued", "running", "suspended", "retrying", "succeeded", "failed" or
            "cancelled".
        args: The positional arguments, as JSON values.
        kwargs: The keyword arguments, as JSON values.
        attempts: The number of attempts that have started. A suspension does not end an attempt.
        snoozes: How often the job or one of its steps has raised `Snooze`.
        quota: The name of a quota that is delaying the job, or None. Lists do not set it.
        priority: The priority from 0 to 9.
        headers: The message headers.
        enqueued_at: When the job was enqueued.
        run_at: When a delayed or retrying job is due, the next deadline of a suspended one, or
            None.
        started_at: When the latest attempt or the whole workflow started, or None.
        finished_at: When the job finished, or None.
        progress: The `done`, `total` and `message` that the job last reported, or None. A Spark
            job that reports none has its task counts, and the `url` of the Spark UI.
        steps: The `name` and `finished_at` of each finished step, and the `winner` of a `first`.
        result: The return value of a successful job, as a JSON value.
        error: The `type`, `message` and `traceback` of the latest error, until the job succeeds.
            It is then None unless the result could not be stored. The traceback of a failed child
            is in `traceback`, not in `message`.
        reason: Why a failed job was dead-lettered, such as "rejected: not a PDF".
        duration_s: How long the last attempt of a finished job ran. A workflow instead lasts from
            the first run that stores a step or wait, including its waits and retries; a redrive or
            `continue_as` starts it again. None if a job that is not a workflow was cancelled while
            it waited, or if the job's process died at an unknown time.
        failures: The `attempt`, `started_at`, `failed_at` and `error` of up to 20 failed attempts
            of the past week, oldest first. They remain after a retry or a redrive.
        expired: Whether the result and the arguments have expired, and the job is listed only for
            its failures.
        waiting_for: The last of `waits`, or None.
        parent_id: The id of the job that gathers this one, or None.
        children: The `total`, `succeeded` and `failed` children of all its gathers, or None.
            `failed` includes those that were cancelled.
        signals: The `name`, `sent_at` and JSON `value` of the latest 20 signals, oldest first.
            Lists omit them.
        waits: The `name`, `kind`, `started_at`, `deadline`, `children`, `signals` and `error` of
            each open wait of a suspended job, oldest first. Lists have the latest 20.
        warnings: Why a workflow may differ from a run without suspensions, each with its remedy,
            why a Spark job has no session, that its stop waits for a write, that a job keeps
            its keys after its timeout, that a cancelled job's function is still running, and that
            a job has succeeded despite a cancellation with cleanup. Lists omit them.
    """

    id: str
    name: str
    queue: str
    state: JobState
    args: list[Any]
    kwargs: dict[str, Any]
    attempts: int
    priority: int
    headers: dict[str, str]
    enqueued_at: datetime
    run_at: datetime | None
    started_at: datetime | None
    finished_at: datetime | None
    progress: JobProgress | None
    steps: list[StepStatus]
    result: Any
    error: ErrorInfo | None
    reason: str
    duration_s: float | None = None
    failures: list[FailedAttempt] = []
    expired: bool = False
    waiting_for: WaitStatus | None = None
    parent_id: str | None = None
    children: ChildCounts | None = None
    signals: list[SignalStatus] = []
    waits: list[WaitStatus] = []
    warnings: list[str] = []
    original_id: str = ""
    snoozes: int = 0
    quota: str | None = None

    def __post_init__(self) -> None:
        if not self.original_id:  # the call is in an outbox, or 0.5.0 wrote this stored data
            headers = self.headers if type(self.headers) is dict else {}  # it is not checked
            earlier = headers.get(OUTBOX_ID_HEADER) or headers.get(REDRIVEN_FROM)
            msgspec.structs.force_setattr(self, "original_id", earlier or self.id)

    @property
    def finished(self) -> bool:
        """Whether the job has succeeded, failed or been cancelled."""
        return self.state in FINAL_STATES


class Arguments(msgspec.Struct):
    """The arguments in the body of a call, as JSON values."""

    args: list[Any] = []
    kwargs: dict[str, Any] = {}


@overload
def to_datetime(ms: int) -> datetime: ...
@overload
def to_datetime(ms: None) -> None: ...
def to_datetime(ms: int | None) -> datetime | None:
    """Convert Unix milliseconds to a datetime."""
    return None if ms is None else from_ms(ms)


def job_status(record: JobRecord, ids: MessageIds) -> JobStatus:
    """Convert a stored job."""
    call = Arguments()
    headers: dict[str, str] = {}
    if not record.expired:
        with suppress(ValueError, RecursionError):  # any producer can put a malformed body
            headers = without_credentials(decode_headers(record.headers or b"\x80"))
            call = msgspec.json.decode(record.body or b"{}", type=Arguments)
    waits, origin = [_wait_status(each) for each in record.waits], record.origin
    return JobStatus(
        id=ids.encode(record.seq),
        original_id=ids.encode(origin) if isinstance(origin, int) else origin or "",
        name=record.name,
        queue=record.queue,
        state=record.state,
        args=call.args,
        kwargs=call.kwargs,
        attempts=record.attempts,
        snoozes=record.snoozes,
        quota=record.quota,
        priority=record.priority,
        headers=headers,
        enqueued_at=to_datetime(record.enqueued),
        run_at=to_datetime(record.due),
        started_at=to_datetime(record.started),
        finished_at=to_datetime(record.finished),
        progress=record.progress,
        steps=[
            StepStatus(name, to_datetime(at), record.winners.get(index))
            for index, (name, at) in enumerate(record.steps)
        ],
        result=msgspec.json.decode(stored_result.plain_json(record.result or b"null")),
        error=latest_error(record),
        reason=child_errors.split_child_error(record.reason.removesuffix(": "))[0],
        duration_s=_duration_s(record),
        failures=[
            FailedAttempt(
                f.attempt, to_datetime(f.started), to_datetime(f.failed), for_display(f.error)
            )
            for f in record.failures
        ],
        expired=record.expired,
        waiting_for=waits[-1] if waits else None,
        waits=waits,
        warnings=list(record.warnings),
        parent_id=None if record.parent is None else ids.encode(record.parent),
        children=None if record.children is None else ChildCounts(*record.children),
        signals=[_signal_status(each) for each in record.signals],
    )


def latest_error(record: JobRecord) -> ErrorInfo | None:
    """Return the `error` of a job's status."""
    if stored_result.is_unstored(record.result):
        return ErrorInfo("InvalidPayload", stored_result.UNSTORED_MESSAGE)
    return for_display(record.errors[-1]) if record.errors else None


def _signal_status(signal: SignalRecord) -> SignalStatus:
    with suppress(ValueError, RecursionError):
        value = msgspec.json.decode(signal.value or b"")
        return SignalStatus(signal.name, to_datetime(signal.sent), value)
    return SignalStatus(signal.name, to_datetime(signal.sent), None, omitted=True)


def _wait_status(wait: WaitRecord) -> WaitStatus:
    counts = ChildCounts(wait.total, wait.succeeded, wait.failed) if wait.total else None
    started, deadline = to_datetime(wait.started), to_datetime(wait.deadline)
    kind: Literal[WaitKind, "first", "retry"] = wait.kind if wait.signals is None else "first"
    kind = "retry" if wait.is_backoff else kind
    error = wait.error and ErrorInfo.capped(wait.error.type, for_display(wait.error).message)
    return WaitStatus(wait.name, kind, started, deadline, counts, wait.awaited_signals, error)


def _duration_s(record: JobRecord) -> float | None:
    ended = record.finished if record.state == "succeeded" else record.ended
    if record.started is None or ended is None:
        return None
    if record.crashed:
        from embedq.broker.recovery import crash_reports  # noqa: PLC0415

        if not any(map(crash_reports.is_observed_exit, record.errors[-1:])):
            return None  # the time until the next host started is not part of the attempt
    return max(0, ended - record.started) / 1000
