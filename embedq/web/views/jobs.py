"""The page of one job and the list of schedules, and their actions."""

from __future__ import annotations

import secrets
from http import HTTPStatus
from typing import Final, NamedTuple

from msgspec.structs import replace
from starlette.responses import Response

from embedq.access.records import JOB_GROUP, JobRecord
from embedq.errors import EmbedqError, JobNotFound
from embedq.ids import is_outbox_id
from embedq.jobs.handle import existing, job_seq
from embedq.jobs.inspection import actions, search
from embedq.jobs.inspection.explanation import explain
from embedq.jobs.inspection.parameters import named_arguments
from embedq.jobs.inspection.timeline import TimelineBuilder, failure_workers
from embedq.jobs.logs.records import displayed_records
from embedq.jobs.status import job_status, schedule_status
from embedq.support.stored_result import is_unstored
from embedq.web.context import PAGE_SIZE, Context
from embedq.web.time_axis import time_axis
from embedq.web.views.dead_letters import letter_body

CLEANUP_TEXT: Final = (
    "A job that has started receives JobCancelled at its current or next wait, and is cancelled "
    "when it has compensated. Its unfinished children do the same. This cannot be undone."
)


class JobLink(NamedTuple):
    """A job that a page refers to. `name` is None if the job no longer exists."""

    id: str
    name: str | None


def job_link(context: Context, seq: int) -> JobLink:
    """Return the id and name of a job."""
    record = search.find_job(context.reader, seq)
    return JobLink(context.reader.ids.encode(seq), None if record is None else record.name)


def find_job(context: Context, job_id: str) -> JobRecord | None:
    """Return the job with this id, or None."""
    return search.find_job(context.reader, _seq(context, job_id))


def _seq(context: Context, job_id: str) -> int:
    reader = context.reader
    if is_outbox_id(job_id):
        return job_seq(reader.ids, job_id, reader.outbox_job)
    return reader.ids.decode(job_id)


def job_detail(context: Context) -> Response:
    """Show a job's arguments, why it is waiting, its timeline, and its result or error."""
    reader = context.reader
    job_id = context.text("id")
    record = existing(find_job(context, job_id), job_id)
    letters = reader.dead_by_seq(record.seq)
    letter = None
    offers_edit = False
    if letters:
        queue = reader.queue(record.queue)
        job_group = next((each.id for each in queue.groups if each.name == JOB_GROUP), None)
        letter = next((each for each in letters if each.group == job_group), None)
        offers_edit = letter is not None and not letter_body(context, queue, letter).not_editable
    shown = context.redact.job(record)
    signatures = reader.job_signatures()
    history = reader.job_timeline(record.seq)
    now = reader.now_ms()
    timeline = TimelineBuilder(record, context.redact, reader.ids, signatures, now).build(history)
    unnamed, named = named_arguments(shown, signatures.get(shown.name, ()))
    # The explanation names only the open waits that the timeline omits.
    listed = {each.name for each in timeline.entries if each.outcome in {"waiting", "retrying"}}
    unlisted = [wait for wait in shown.waits if wait.name not in listed]
    unstored = is_unstored(record.result)  # the page has a notice instead of an error
    return context.render(
        "job.html",
        job=job_status(replace(shown, result=None) if unstored else shown, reader.ids),
        why=explain(replace(shown, waits=unlisted), reader, hide=context.redact.job),
        listed_waits=len(shown.waits) - len(unlisted),
        timeline=timeline,
        axis=time_axis(timeline.entries),
        offers_run=actions.can_run_now(record),
        offers_cleanup=history.cleanup is None
        and bool(history.total or record.state == "running"),
        logs=displayed_records(reader, record, context.redact),
        worker=history.worker,
        failure_workers=failure_workers(record, history),
        arguments={"args": unnamed, "kwargs": named} if unnamed else named,
        has_result=record.result is not None,
        is_unstored=unstored,
        parent=None if record.parent is None else job_link(context, record.parent),
        letter=letter,
        offers_edit=offers_edit,
    )


def run_now(context: Context) -> Response:
    """End the wait of a delayed or retrying job, or the backoff of its steps."""
    job_id = context.text("id")
    with context.source.writable() as backend:
        is_due = backend.admin.job_run_now([_seq(context, job_id)])
    return context.redirect("/job", id=job_id, done="due" if is_due else "not-due")


def confirm_cancel(context: Context) -> Response:
    """Ask before cancelling a job."""
    job_id = context.text("id")
    record = existing(find_job(context, job_id), job_id)
    running = record.state == "running"
    text = "The job will not run. This cannot be undone."
    if record.state == "suspended":
        text = "The job will not be resumed. This cannot be undone."
    elif running:
        text = "The job is running. It will stop at its next step, and its result is discarded."
    if record.children is not None and sum(record.children[1:]) < record.children[0]:
        text += " Its unfinished children are also cancelled."
    return context.render(
        "confirm.html",
        title=f"Cancel {record.name}?",
        text=text,
        button="Cancel job",
        destructive=True,
        fields={"id": job_id, "force": int(running)},
        back=context.url("/job", id=job_id),
    )


def cancel(context: Context) -> Response:
    """Cancel a job. A running job is cancelled only if that was confirmed."""
    job_id, force = context.text("id"), bool(context.integer("force", 0))
    with context.source.writable() as backend:
        record = backend.admin.job_cancel(_seq(context, job_id), force=force)
    cancelled = existing(record, job_id).state == "cancelled"
    return context.redirect("/job", id=job_id, done="cancelled" if cancelled else "not-cancelled")


def confirm_cleanup(context: Context) -> Response:
    """Ask before cancelling a job with cleanup."""
    job_id = context.text("id")
    record = existing(find_job(context, job_id), job_id)
    return context.render(
        "confirm.html",
        title=f"Cancel {record.name} with cleanup?",
        text=CLEANUP_TEXT,
        button="Cancel with cleanup",
        destructive=True,
        fields={"id": job_id},
        back=context.url("/job", id=job_id),
    )


def cancel_with_cleanup(context: Context) -> Response:
    """Ask a job to compensate. It is cancelled at once if it has nothing to undo."""
    job_id = context.text("id")
    with context.source.writable() as backend:
        is_accepted = backend.admin.job_cancel_with_cleanup(_seq(context, job_id))
    return context.redirect("/job", id=job_id, done="cleanup" if is_accepted else "not-cancelled")


def signal_form(context: Context) -> Response:
    """Ask for a signal's name and value. The default name is the one that the job waits for."""
    return _signal_page(context, None)


def send_signal(context: Context) -> Response:
    """Send a signal, or show the form again with the reason why it was refused."""
    job_id, name, text = context.text("id"), context.text("name"), context.text("value")
    try:
        with context.source.writable() as backend:
            actions.signal(backend, job_id, name, text.encode())
    except JobNotFound:
        raise
    except EmbedqError as error:
        return _signal_page(context, error)
    return context.redirect("/job", id=job_id, done="signalled")


def _signal_page(context: Context, error: EmbedqError | None) -> Response:
    job_id = context.text("id")
    record = existing(find_job(context, job_id), job_id)
    shown, name, text = context.redact.job(record), "", ""
    if error is not None:  # never from a URL, so that a link cannot choose the value
        name, text = context.text("name"), context.text("value")
    else:  # a signal with a redacted name would never reach the wait
        names = [each for wait in record.waits for each in wait.awaited_signals]
        hide = context.redact.for_body(record.body).text
        name = next((each for each in names if hide(each) == each), "")
    return context.render(
        "job_signal.html",
        HTTPStatus.OK if error is None else HTTPStatus.BAD_REQUEST,
        job=job_status(shown, context.reader.ids),
        name=name,
        text=text,
        error=error,
    )


def schedule_list(context: Context) -> Response:
    """List the schedules in name order."""
    reader, offset = context.reader, context.integer("offset", 0)
    records, has_more = reader.schedule_page(offset, PAGE_SIZE)
    now, runs = reader.now_ms(), {each.name: each.last_seq or 0 for each in records}
    existing_runs = reader.existing_jobs(runs.values())
    return context.render(
        "schedules.html",
        stored_runs={name for name, seq in runs.items() if seq in existing_runs},
        schedules=[
            schedule_status(context.redact.schedule(each), reader.ids, now) for each in records
        ],
        next_url=has_more and context.current_url(offset=offset + PAGE_SIZE),
    )


def confirm_run(context: Context) -> Response:
    """Ask before running a schedule. The request id makes a repeated submission harmless."""
    name = context.text("name")
    return context.render(
        "confirm.html",
        title=f"Run {name} now?",
        text="The job is enqueued once, even if it is already running. "
        "The next scheduled run does not change.",
        button="Run now",
        destructive=False,
        fields={"name": name, "request": secrets.randbits(48)},
        back=context.url("/schedules"),
    )


def run_schedule(context: Context) -> Response:
    """Enqueue a schedule's job."""
    request_id = f"dashboard-{context.integer('request', secrets.randbits(48))}"
    with context.source.writable() as backend:
        job_id = backend.ids.encode(backend.admin.schedule_run(context.text("name"), request_id))
    return context.redirect("/job", id=job_id, done="enqueued")


def set_schedule_paused(context: Context) -> Response:
    """Pause or resume a schedule."""
    paused = context.path == "/schedule/pause"
    with context.source.writable() as backend:
        backend.admin.schedule_pause(context.text("name"), paused=paused)
    return context.redirect("/schedules", done="paused" if paused else "resumed")
