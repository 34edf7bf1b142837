"""The timeline of a job, as the dashboard and the command line display it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final

import msgspec

from embedq.broker.redaction.redactor import Redactor
from embedq.envelope.ids import MessageIds
from embedq.jobs.inspection.parameters import format_arguments
from embedq.jobs.status import ChildCounts, job_status, to_datetime
from embedq.storage.read.jobs import FINAL_STATES, JobRecord
from embedq.storage.read.timeline import ChildRecord, EntryRecord, TimelineRecord
from embedq.support.humanize import pluralize, truncate
from embedq.support.serializable import Serializable
from embedq.support.spark_errors import headline

_OUTCOMES: Final = {
    "open": "waiting",
    "timeout": "timed_out",
    "cancelled": "cancelled",
    "interrupted": "cancelled",
    "repeat": "pending",
    "retrying": "retrying",
    "caught": "failed",
    "handled": "failed",
    "discarded": "failed",
    "final": "failed",
}
_DONE: Final = {
    "step": "succeeded",
    "gather": "succeeded",
    "first": "succeeded",
    "signal": "received",
    "sleep": "ended",
}
_CANCELLATION: Final = {
    "requested": "Cancellation was requested; the job starts its cleanup at its next wait.",
    "raised": "Cancellation was requested; the job is cancelled when its cleanup has finished.",
}
_TEXT_CHARS: Final = 200


class Entry(Serializable, msgspec.Struct, frozen=True, kw_only=True):
    """A step, gather, first, signal, sleep, redrive or child.

    A child has an `id` until it expires.
    `due_at` is the deadline of an open wait, or the next attempt of a retrying step. The duration
    of an unfinished entry is the time so far. The `winner` of a first is one of its `signals`, or
    the index of a call.
    """

    kind: str
    name: str
    outcome: str
    started_at: datetime | None = None
    finished_at: datetime | None = None
    duration_s: float | None = None
    due_at: datetime | None = None
    detail: str = ""
    error: str = ""
    id: str | None = None
    counts: ChildCounts | None = None
    children: list[Entry] = []
    signals: list[str] = []
    winner: str | int | None = None


class Timeline(Serializable, msgspec.Struct, frozen=True):
    """The entries of a job, oldest first, without `omitted` earlier ones.

    `cancellation` describes a cancellation with cleanup. Each of the `continuations` has started a
    new timeline. `warnings` are those of `JobStatus`.
    """

    entries: list[Entry]
    omitted: int
    cancellation: str | None
    continuations: int
    warnings: list[str] = []


@dataclass(eq=False, repr=False)
class TimelineBuilder:
    """Converts and redacts the timeline of `job`, which is not redacted yet."""

    _job: JobRecord
    _redactor: Redactor
    _ids: MessageIds
    _signatures: Mapping[str, Sequence[str]]
    _now: int

    def __post_init__(self) -> None:
        self._hide = self._redactor.for_body(self._job.body)

    def build(self, stored: TimelineRecord) -> Timeline:
        """Return the timeline. That of an expired job is empty."""
        entries = [] if self._job.expired else list(map(self._entry, stored.entries))
        omitted = stored.total - len(entries) if entries else 0
        cancellation = self._cancellation(stored)
        warnings = list(map(self._hide.text, self._job.warnings))
        return Timeline(entries, omitted, cancellation, stored.continuations, warnings)

    def _cancellation(self, stored: TimelineRecord) -> str | None:
        if stored.cleanup is None or self._job.state == "succeeded":
            return None
        if self._job.state == "failed":
            return "Cancellation was requested, but the job failed before its cleanup finished."
        if self._job.state == "cancelled":
            when = "after" if stored.cleanup == "finished" else "before the end of"
            return f"The job was cancelled {when} its cleanup."
        return _CANCELLATION.get(stored.cleanup, _CANCELLATION["raised"])

    def _entry(self, stored: EntryRecord) -> Entry:
        outcome = self._outcome(stored)
        error = stored.error and self._hide.step_error(stored.error)
        signals = [*map(self._hide.text, stored.signals)]
        key = None if stored.winner is None else stored.winner.key
        winner = self._hide.text(key) if isinstance(key, str) else key
        end = self._now if outcome in {"waiting", "running"} else stored.finished
        # A failed step has only the time of its first failure.
        is_timed = stored.kind != "step" or stored.state in {"done", "running"}
        return Entry(
            kind=stored.kind,
            name=self._hide.text(stored.name),
            outcome=outcome,
            started_at=to_datetime(stored.started),
            finished_at=to_datetime(stored.finished),
            duration_s=_seconds(stored.started, end)
            if is_timed and outcome != "pending"
            else None,
            due_at=to_datetime(stored.due) if outcome in {"waiting", "retrying"} else None,
            detail=_race(stored, signals, winner) if stored.kind == "first" else _detail(stored),
            error="" if error is None else _error_text(error.type, error.message),
            counts=stored.counts and ChildCounts(*stored.counts),
            children=list(map(self._child, stored.children)),
            signals=signals,
            winner=winner,
        )

    def _outcome(self, stored: EntryRecord) -> str:
        if stored.state == "done":
            return _DONE[stored.kind] if stored.has_succeeded else "failed"
        if stored.state == "running":
            return "running"
        if stored.state == "open" and stored.abandoned:
            return "abandoned"
        if stored.error is not None and stored.error.type == "asyncio.exceptions.CancelledError":
            return "cancelled"
        if stored.state in {"retrying", "open"} and self._job.state in FINAL_STATES:
            has_failed = stored.state == "retrying" and (stored.failed_attempts or stored.error)
            return "failed" if has_failed else "unfinished"
        return _OUTCOMES.get(stored.state, stored.state)

    def _child(self, child: ChildRecord) -> Entry:
        if child.job is None:
            name, outcome = "(no longer stored)", child.state or "unfinished"
            return Entry(kind="child", name=name, outcome=outcome)
        record = self._hide.job(child.job)
        job = job_status(record, self._ids)
        error = None if job.state == "running" else job.error
        # Without the call, its secret arguments cannot be hidden in the message.
        message = error.message if error and record.body else ""
        so_far = _seconds(record.started, self._now) if job.state == "running" else None
        arguments = format_arguments(record, self._signatures.get(job.name, ()))
        return Entry(
            kind="child",
            name=job.name,
            outcome=job.state,
            started_at=job.started_at,
            finished_at=job.finished_at,
            duration_s=job.duration_s if job.finished else so_far,
            detail=truncate(arguments, _TEXT_CHARS),
            error="" if error is None else _error_text(error.type, message),
            id=job.id,
        )


def failure_workers(job: JobRecord, stored: TimelineRecord) -> list[str | None]:
    """Return the worker of each of a job's failures, where it is known."""
    workers = {(attempt, time): name for attempt, time, name in stored.failure_workers}
    return [workers.get((each.attempt, each.failed)) for each in job.failures]


def _seconds(start: int | None, end: int | None) -> float | None:
    return None if start is None or end is None else max(0, end - start) / 1000


def _error_text(kind: str, message: str) -> str:
    lines = headline(kind, message).splitlines()
    return truncate(f"{kind}: {lines[0]}" if lines else kind, _TEXT_CHARS)


def _race(stored: EntryRecord, signals: list[str], winner: str | int | None) -> str:
    """Return the detail of a `first`."""
    parts = []
    if winner is not None:
        parts.append(f"winner: {'signal' if isinstance(winner, str) else 'call'} {winner!r}")
    if signals:
        parts.append(truncate(f"signals: {', '.join(map(repr, signals))}", _TEXT_CHARS))
    if stored.counts is not None and stored.counts[0]:
        parts.append(_detail(stored))
    return "; ".join(parts)


def _detail(stored: EntryRecord) -> str:
    if stored.counts is not None:
        total, succeeded, failed = stored.counts
        if not total:
            return "no children"
        text = f"{succeeded:,} of {total:,} {'child' if total == 1 else 'children'} succeeded"
        return f"{text}, {failed:,} failed or cancelled" if failed else text
    if stored.state in {"caught", "handled"}:
        return "the job handled the error"
    if stored.attempt is not None:
        return f"in attempt {stored.attempt} of the job"
    if stored.state == "discarded":
        return "the step was reopened"
    return _attempts_detail(stored)


def _attempts_detail(stored: EntryRecord) -> str:
    failures = (
        pluralize(stored.failed_attempts, "failed attempt") if stored.failed_attempts else ""
    )
    if stored.state == "retrying" and stored.error is None:
        return f"snoozed after {failures}" if failures else "snoozed"
    return failures
