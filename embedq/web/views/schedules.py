"""The list of schedules, and their actions."""

from __future__ import annotations

import secrets

from starlette.responses import Response

from embedq.jobs.status import schedule_status
from embedq.web.context import PAGE_SIZE, Context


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
