"""The page of one job."""

from __future__ import annotations

from http import HTTPStatus
from typing import NamedTuple

from msgspec.structs import replace
from starlette.responses import Response

from embedq.access.records import JOB_GROUP, JobRecord
from embedq.broker.monitoring.processes import REPORT_TTL_S
from embedq.envelope.ids import is_outbox_id
from embedq.jobs.handle import existing, job_seq
from embedq.jobs.inspection import actions, search
from embedq.jobs.inspection.explanation import explain
from embedq.jobs.inspection.parameters import named_arguments
from embedq.jobs.inspection.timeline import TimelineBuilder, failure_workers
from embedq.jobs.logs.records import displayed_records
from embedq.jobs.status import job_status
from embedq.names import BATCH_QUEUE
from embedq.support.stored_result import is_unstored
from embedq.web.context import Context
from embedq.web.event_stream import EventStream
from embedq.web.job_events import page_events
from embedq.web.security import BLOCKING
from embedq.web.time_axis import time_axis
from embedq.web.views.dead_letters import letter_body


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
    return search.find_job(context.reader, seq_of(context, job_id))


def seq_of(context: Context, job_id: str) -> int:
    """Return the seq of the job with this id, which can be an id from an outbox."""
    reader = context.reader
    if is_outbox_id(job_id):
        return job_seq(reader.ids, job_id, reader.outbox_job)
    return reader.ids.decode(job_id)


def _may_still_run(context: Context, record: JobRecord) -> bool:
    """Return whether a cancelled job is running, or its worker may not have reported that yet."""
    is_recent = context.seconds_since(record.finished or 0) < REPORT_TTL_S
    return record.is_still_running or (record.was_cancelled_while_running and is_recent)


def job_changes(context: Context) -> Response:
    """Send an event for each change of a job, so that its page is updated at once."""
    job_id = context.text("id")
    if BLOCKING in context.request.scope or context.request.method == "HEAD":
        return Response(status_code=HTTPStatus.NO_CONTENT)  # a stream would occupy a thread
    return EventStream(page_events(context.source, job_id))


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
        is_still_running=record.is_still_running,
        may_still_run=_may_still_run(context, record),
        offers_run=actions.can_run_now(record),
        offers_cleanup=history.cleanup is None
        and (history.has_journal or record.state == "running"),
        logs=displayed_records(reader, record, context.redact),
        worker=history.worker,
        failure_workers=failure_workers(record, history),
        arguments={"args": unnamed, "kwargs": named} if unnamed else named,
        has_result=record.result is not None and record.queue != BATCH_QUEUE,
        is_unstored=unstored,
        parent=None if record.parent is None else job_link(context, record.parent),
        letter=letter,
        offers_edit=offers_edit,
    )
