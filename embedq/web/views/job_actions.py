"""The actions on one job."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

from starlette.responses import Response

from embedq.errors import EmbedqError, JobNotFound
from embedq.jobs.handle import existing
from embedq.jobs.inspection import actions
from embedq.jobs.inspection.outcomes import ActionOutcome
from embedq.jobs.status import job_status
from embedq.web.context import Context
from embedq.web.views.jobs import find_job

CLEANUP_TEXT: Final = (
    "A job that has started receives JobCancelled at its current or next wait, and is cancelled "
    "when it has compensated. Its unfinished children do the same. A running job that reaches no "
    "further wait can still succeed. This cannot be undone."
)


def run_now(context: Context) -> Response:
    """End the wait of a delayed or retrying job, or the backoff of its steps."""
    job_id = context.text("id")
    with context.source.writable() as backend:
        outcome = actions.run_one_now(backend, job_id)
    return _job_page(context, outcome)


def confirm_cancel(context: Context) -> Response:
    """Ask before cancelling a job."""
    job_id = context.text("id")
    record = existing(find_job(context, job_id), job_id)
    running = record.state == "running"
    text = "The job will not run. This cannot be undone."
    if record.state == "suspended":
        text = "The job will not be resumed. This cannot be undone."
    elif running:
        text = (
            "The job is running. Its function can continue until it returns or reaches its next "
            "step, and its result is discarded."
        )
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
        outcome, _ = actions.cancel_one(backend, job_id, force=force)
    return _job_page(context, outcome)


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
        outcome, _ = actions.cancel_one(backend, job_id, cleanup=True)
    return _job_page(context, outcome)


def signal_form(context: Context) -> Response:
    """Ask for a signal's name and value. The default name is the one that the job waits for."""
    return _signal_page(context, None)


def send_signal(context: Context) -> Response:
    """Send a signal, or show the form again with the reason why it was refused."""
    job_id, name, text = context.text("id"), context.text("name"), context.text("value")
    replace = bool(context.integer("replace", 0))
    try:
        with context.source.writable() as backend:
            outcome = actions.signal(
                backend,
                job_id,
                name,
                text.encode(),
                replace=replace,
                how_to_replace='select "Replace the stored value"',
            )
    except JobNotFound:
        raise
    except EmbedqError as error:
        return _signal_page(context, error)
    return _job_page(context, outcome)


def _job_page(context: Context, outcome: ActionOutcome) -> Response:
    """Redirect to the job's page, where `job_outcome.html` shows the outcome."""
    return context.redirect("/job", id=context.text("id"), done=f"job-{outcome.name.lower()}")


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
