"""The job commands `embedq jobs list`, `count` and `show`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import datetime
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

import click

from embedq.access.records import FINAL_STATES, PAGE_MAX, FailureRecord, JobProgress, JobRecord
from embedq.access.view import View
from embedq.cli import database, output
from embedq.cli.formatting import (
    ABSENT,
    age,
    error_summary,
    fields,
    number,
    table,
    timestamp,
    truncate,
)
from embedq.cli.job_filters import (
    explain_no_match,
    filter_options,
    full_id,
    job_filter,
    state_option,
    with_full_parent,
)
from embedq.cli.options import (
    GlobalOptions,
    no_redact_option,
    parse_seconds,
    with_global_options,
)
from embedq.jobs.batches.batch_results import shown_job
from embedq.jobs.handle import existing, job_seq
from embedq.jobs.inspection import timeline as timelines
from embedq.jobs.inspection.parameters import format_arguments
from embedq.jobs.inspection.search import JobSearch, as_listed, find_job
from embedq.jobs.logs.records import JobLogRecord, displayed_records
from embedq.jobs.status import ChildCounts, JobStatus, SignalStatus, WaitStatus, job_status
from embedq.serialization.pydantic_dump import without_marks
from embedq.support.humanize import elapsed
from embedq.support.printable import escape_controls, log_text
from embedq.support.stored_result import is_unstored, plain_json

_ERROR_CHARS: Final = 500


@click.command("list")
@state_option
@filter_options
@click.option("--before", metavar="ID", help="List only jobs older than this one.")
@click.option(
    "--limit",
    type=click.IntRange(1, PAGE_MAX),
    default=50,
    show_default=True,
    help="Maximum number of jobs.",
)
@click.option(
    "--timeout",
    metavar="DURATION",
    help="Stop searching after this time, and print where to continue. Default: no limit.",
)
@no_redact_option
@with_global_options
def list_jobs(
    common: GlobalOptions,
    /,
    before: str | None,
    limit: int,
    timeout: str | None,
    **filters: Any,  # noqa: ANN401
) -> None:
    """List jobs, newest first.

    With --search, a time or --errors, a job that has failed attempts is also listed after its
    result has expired. Redacted text never matches. The state of an unfinished job that was
    cancelled with cleanup is followed by "(cleanup requested)" or "(cleaning up)".
    """
    view = database.open_reader(common)
    now = view.now_ms()
    seq = None if before is None else job_seq(view.ids, full_id(common, before))
    redactor = database.redactor(common, view)
    seconds = None if timeout is None else parse_seconds(timeout, "--timeout")
    selection = job_filter(view, with_full_parent(common, filters))
    search = JobSearch(view.job_scan, view.ids, redactor, selection)
    found = search.page(seq, limit, seconds)
    shown = database.output_redactor(common, view)
    records = [as_listed(shown.job(record)) for record in found.records]
    statuses = [job_status(record, view.ids) for record in records]
    position = None if found.before is None else view.ids.encode(found.before)
    if common.json:
        listed = [each.to_dict() for each in statuses]
        output.print_json({"jobs": listed, "before": position, "exact": not view.host_error})
        return
    signatures = view.job_signatures()
    cleanups = view.job_cleanups([job.seq for job in records if job.state not in FINAL_STATES])
    rows = [
        (
            status.id,
            status.name,
            _listed_state(view, record, cleanups.get(record.seq)),
            str(status.attempts),
            age(max(0, now - record.enqueued) / 1000),
            elapsed(status.duration_s),
            truncate(format_arguments(record, signatures.get(record.name, ())), 30) or ABSENT,
            truncate("; ".join(map(_wait, status.waits)) or _summary(record)),
        )
        for record, status in zip(records, statuses, strict=True)
    ]
    head = ("ID", "JOB", "STATE", "ATTEMPTS", "AGE", "DURATION", "ARGUMENTS", "DETAIL")
    output.echo(table(head, rows, right="ATTEMPTS AGE DURATION") if rows else "no jobs")
    if position is not None and len(rows) < limit:
        click.echo(f"the search timed out; continue it with --before {position}", err=True)
    elif not rows and before is None:
        explain_no_match(common, view, selection)


@click.command()
@filter_options
@no_redact_option
@with_global_options
def count(common: GlobalOptions, /, **filters: Any) -> None:  # noqa: ANN401
    """Count the jobs in each state, and under "errors" those with a failed attempt."""
    view = database.open_reader(common)
    redactor = database.redactor(common, view)
    selection = job_filter(view, with_full_parent(common, filters))
    search = JobSearch(view.job_scan, view.ids, redactor, selection)
    counts = {key: each.jobs for key, each in search.counts().items()}
    if common.json:
        # Scripts iterate over the counts, so the usual output has no other key.
        output.print_json({**counts, "exact": False} if view.host_error else counts)
    else:
        output.echo(table(("STATE", "JOBS"), [(k, number(v)) for k, v in counts.items()], "JOBS"))
    if not any(counts.values()):
        explain_no_match(common, view, selection)


@click.command()
@click.argument("job_id", metavar="ID")
@no_redact_option
@with_global_options
def show(common: GlobalOptions, job_id: str) -> None:
    """Show a job's arguments, why it is waiting, its timeline, log, and result or errors.

    In all job commands, ID can also be the short id that the dashboard displays.
    """
    from embedq.jobs.inspection import explanation as explanations  # noqa: PLC0415

    view = database.open_reader(common)
    job_id = full_id(common, job_id)
    seq = job_seq(view.ids, job_id, view.outbox_job)
    redactor = database.output_redactor(common, view)
    stored = existing(find_job(view, seq), job_id)
    record = shown_job(view, stored, redactor)
    signatures = view.job_signatures()
    history = view.job_timeline(stored.seq)
    timeline = timelines.TimelineBuilder(
        stored, redactor, view.ids, signatures, view.now_ms()
    ).build(history)
    reasons = explanations.explain(record, view, hide=redactor.job)
    status = job_status(record, view.ids)
    why = explanations.as_text(reasons, view.ids, view.now_ms())
    workers = timelines.failure_workers(record, history)
    logs = displayed_records(view, stored, redactor)
    if common.json:
        document = status.to_dict()
        document.update(
            why_waiting=why, worker=history.worker or None, timeline=timeline.to_dict()
        )
        document["logs"] = [each.to_dict() for each in logs]
        document["exact"] = not view.host_error
        for failure, worker in zip(document["failures"], workers, strict=True):
            failure["worker"] = worker
        if status.expired:
            del document["result"]  # null would be a valid result
        output.print_json(document)
        return
    arguments = format_arguments(record, signatures.get(record.name, ()))
    children = ABSENT
    if status.children is not None:
        children = children_text(status.children)
    pairs = [
        ("id", status.id),
        ("job", _call_text(status, arguments)),
        ("queue", status.queue),
        ("state", status.state),
        ("why", why or ABSENT),
        ("cancellation", timeline.cancellation or ABSENT),
        *[("warning", each) for each in timeline.warnings],
        *[("waiting for", _wait(each)) for each in status.waits],
        ("parent", status.parent_id or ABSENT),
        ("children", children),
        ("attempts", str(status.attempts)),
        ("snoozes", str(status.snoozes or ABSENT)),
        ("worker", history.worker or ABSENT),
        ("enqueued", timestamp(record.enqueued)),
        (_due_label(status), timestamp(record.due)),
        ("started", timestamp(record.started)),
        ("finished", timestamp(record.finished)),
        ("duration", elapsed(status.duration_s)),
        ("progress", progress_text(status.progress)),
        *[("signal", _signal(each)) for each in status.signals],
        *[("failure", _failure(*each)) for each in zip(record.failures, workers, strict=True)],
        ("result", result_text(record)),
        ("reason", status.reason or ABSENT),
    ]
    output.echo(fields([pair for pair in pairs if pair[1] != ABSENT]))
    _print_sections(status, timeline, logs)


def _call_text(status: JobStatus, arguments: str) -> str:
    if status.expired:
        return status.name
    return f"{status.name}({arguments})"


def _due_label(status: JobStatus) -> str:
    for wait in status.waits:
        if wait.deadline == status.run_at and wait.kind not in {"sleep", "retry"}:
            return "times out"
    return "due"


def _print_sections(
    status: JobStatus, timeline: timelines.Timeline, logs: list[JobLogRecord]
) -> None:
    """Print a job's timeline, its log, how to list its children, and its latest error."""
    if timeline.entries:
        output.echo(f"\n{_timeline_table(timeline)}")
    if logs:
        output.echo(f"\n{_log_text(logs)}")
    if status.children is not None:
        output.note(
            f"list the children with `embedq jobs list --parent {status.id}`", as_json=False
        )
    error = status.error
    if error is None and status.failures:
        error = status.failures[-1].error
    if error is not None:
        text = f"\n{error.traceback.rstrip()}\n{error.type}: {error.message}"
        output.echo("\n".join(map(escape_controls, text.split("\n"))))


def _listed_state(view: View, record: JobRecord, cleanup: str | None) -> str:
    observed = view.job_get(record.seq) if record.was_cancelled_while_running else None
    if observed is not None and observed.is_still_running:
        return f"{record.state} (still running)"
    if cleanup is None:
        return record.state
    return f"{record.state} ({'cleanup requested' if cleanup == 'requested' else 'cleaning up'})"


def _failure(failure: FailureRecord, worker: str | None) -> str:
    attempt = f"attempt {failure.attempt}{f' on {worker}' if worker else ''}"
    return f"{timestamp(failure.failed)}, {attempt}: {error_summary(failure.error)}"


def _log_text(logs: list[JobLogRecord]) -> str:
    lines = []
    for attempt, records in groupby(logs, attrgetter("attempt")):
        lines.append(f"log of attempt {attempt}:")
        for each in records:
            text = f"[{each.message}]" if each.omitted else f"{each.logger}: {each.message}"
            lines.append(log_text(f"{_time(each.logged_at)}  {each.level.lower():8}  {text}"))
    return "\n".join(lines)


def _timeline_table(timeline: timelines.Timeline) -> str:
    rows = [row for entry in timeline.entries for row in _timeline_rows(entry, "")]
    lines = [table(("TIME", "KIND", "NAME", "OUTCOME", "DURATION", "DETAIL"), rows, "DURATION")]
    if timeline.omitted:
        lines.append(f"earlier entries that are not shown: {number(timeline.omitted)}")
    return "\n".join(lines)


def _timeline_rows(entry: timelines.Entry, indent: str) -> Iterator[tuple[str, ...]]:
    due = f"due {_time(entry.due_at)}" if entry.due_at else ""
    yield (
        _time(entry.started_at or entry.finished_at),
        indent + entry.kind,
        indent + truncate(entry.name),
        entry.outcome.replace("_", " "),
        elapsed(entry.duration_s),
        "; ".join(filter(None, [entry.id, entry.detail, due, entry.error])),
    )
    for child in entry.children:
        yield from _timeline_rows(child, "  ")


def _time(time: datetime | None) -> str:
    return timestamp(None if time is None else round(time.timestamp() * 1000))


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


def result_text(record: JobRecord) -> str:
    """Return the result of a job as JSON, or why it has none."""
    if record.state != "succeeded":
        return ABSENT
    if record.expired:
        return "expired"
    if record.result is None:
        return "damaged; run `embedq check`"
    if is_unstored(record.result):
        return "could not be stored"
    json_text = without_marks(plain_json(record.result)).decode()
    return json_text.replace("\t", "")  # see `jobs.encoding.marked_json`


def _wait(wait: WaitStatus) -> str:
    text = f"{'retry of step' if wait.kind == 'retry' else wait.kind} {_json(wait.name)}"
    details = []
    if wait.kind == "first" and wait.signals:
        details.append(f"signal {' or '.join(map(_json, wait.signals))}")
    if wait.children is not None:
        details.append(children_text(wait.children))
    if wait.error is not None:
        details.append(truncate(error_summary(wait.error), _ERROR_CHARS))
    return f"{text}: {', '.join(details)}" if details else text


def children_text(counts: ChildCounts) -> str:
    """Describe the counts of a job's children."""
    failed = f", {number(counts.failed)} failed or cancelled" if counts.failed else ""
    return f"{number(counts.succeeded)}/{number(counts.total)} succeeded{failed}"


def _signal(signal: SignalStatus) -> str:
    value = "(too large to show)" if signal.omitted else _json(signal.value)
    return f"{signal.name} = {value} (sent {_time(signal.sent_at)})"


def _summary(record: JobRecord) -> str:
    if record.errors and record.state != "running":
        return error_summary(record.errors[-1])
    if record.failures and record.state not in {"failed", "running"}:
        return f"earlier: {error_summary(record.failures[-1].error)}"
    return record.reason or progress_text(record.progress)


def progress_text(progress: JobProgress | None) -> str:
    """Describe a progress report."""
    if progress is None:
        return ABSENT
    total = "" if progress.total is None else f"/{progress.total}"
    return f"{progress.done}{total} {progress.message}".rstrip()
