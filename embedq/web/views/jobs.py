"""The page of one job and the list of schedules, and their actions."""

from __future__ import annotations

import secrets

from starlette.responses import Response

from embedq.jobs import search
from embedq.jobs.handle import existing
from embedq.jobs.status import job_status, schedule_status
from embedq.storage.read import browse, jobs as job_queries
from embedq.storage.read.jobs import JobRecord
from embedq.web.context import PAGE_SIZE, Context


def find_job(context: Context, job_id: str) -> JobRecord | None:
    """Return the job with this id, or None."""
    reader = context.reader
    return search.find_job(reader, reader.ids.decode(job_id))


def job_detail(context: Context) -> Response:
    """Show a job's arguments, progress, steps and result or error."""
    reader, job_id = context.reader, context.text("id")
    record = existing(find_job(context, job_id), job_id)
    letters = reader.read(browse.dead_by_seq, record.seq)
    groups = reader.queue(record.queue).groups if letters else []
    job_group = next((each.id for each in groups if each.name == job_queries.JOB_GROUP), None)
    return context.render(
        "job.html",
        job=job_status(context.redact.job(record), reader.ids),
        has_result=record.result is not None,
        letter=next((each for each in letters if each.group == job_group), None),
    )


def run_now(context: Context) -> Response:
    """End the wait of a delayed or retrying job."""
    job_id = context.text("id")
    with context.source.writable() as backend:
        is_due = backend.admin.job_run_now([backend.ids.decode(job_id)])
    return context.redirect("/job", id=job_id, done="due" if is_due else "not-due")


def confirm_cancel(context: Context) -> Response:
    """Ask before cancelling a job."""
    job_id = context.text("id")
    record = existing(find_job(context, job_id), job_id)
    running = record.state == "running"
    text = "The job will not run. This cannot be undone."
    if running:
        text = "The job is running. It will stop at its next step, and its result is discarded."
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
        record = backend.admin.job_cancel(backend.ids.decode(job_id), force=force)
    cancelled = existing(record, job_id).state == "cancelled"
    return context.redirect("/job", id=job_id, done="cancelled" if cancelled else "not-cancelled")


def schedule_list(context: Context) -> Response:
    """List the schedules in name order."""
    reader, offset = context.reader, context.integer("offset", 0)
    records, end = reader.schedule_list(), offset + PAGE_SIZE
    now, runs = reader.now_ms(), {each.name: each.last_seq or 0 for each in records[offset:end]}
    return context.render(
        "schedules.html",
        stored_runs=reader.read(
            lambda db: {name for name, seq in runs.items() if job_queries.get_job(db, seq, now)}
        ),
        schedules=[
            schedule_status(context.redact.schedule(each), reader.ids, now)
            for each in records[offset:end]
        ],
        next_url=end < len(records) and context.current_url(offset=end),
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
