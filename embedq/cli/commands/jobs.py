"""The job commands `embedq jobs list`, `show` and `cancel`."""

from __future__ import annotations

import json
from typing import Any

import click

from embedq.cli import database, output
from embedq.cli.formatting import ABSENT, age, fields, table, timestamp, truncate
from embedq.cli.options import GlobalOptions, global_options, no_redact_option, pass_global_options
from embedq.errors import JobError
from embedq.jobs.handle import existing, job_seq
from embedq.jobs.status import job_status
from embedq.storage.read import jobs as job_queries
from embedq.storage.read.jobs import JobProgress, JobRecord
from embedq.support.printable import escape_controls


@click.command("list")
@click.option("--state", type=click.Choice(job_queries.STATES), help="Filter by state.")
@click.option("--name", help="Filter by job name.")
@click.option("--queue", help="Filter by queue.")
@click.option("--before", metavar="ID", help="List only jobs older than this one.")
@click.option(
    "--limit",
    type=click.IntRange(1, job_queries.PAGE_MAX),
    default=50,
    show_default=True,
    help="Maximum number of jobs.",
)
@no_redact_option
@global_options
@pass_global_options
def list_jobs(common: GlobalOptions, /, before: str | None, **filters: Any) -> None:  # noqa: ANN401
    """List jobs, newest first."""
    view = database.open_reader(common)
    now, seq = view.now_ms(), None if before is None else job_seq(view.ids, before)
    records = list(map(database.redactor(common, view).job, view.job_list(before=seq, **filters)))
    if common.json:
        output.print_json({"jobs": [job_status(each, view.ids).to_dict() for each in records]})
        return
    rows = [
        (
            view.ids.encode(record.seq),
            record.name,
            record.state,
            str(record.attempts),
            age(max(0, now - record.enqueued) / 1000),
            truncate(_summary(record)),
        )
        for record in records
    ]
    head = ("ID", "JOB", "STATE", "ATTEMPTS", "AGE", "DETAIL")
    output.echo(table(head, rows, right="ATTEMPTS AGE") if rows else "no jobs")


@click.command()
@click.argument("job_id", metavar="ID")
@no_redact_option
@global_options
@pass_global_options
def show(common: GlobalOptions, job_id: str) -> None:
    """Show a job's arguments, progress, steps, and result or error."""
    view = database.open_reader(common)
    seq = job_seq(view.ids, job_id)
    record = database.redactor(common, view).job(existing(view.job_get(seq), job_id))
    status = job_status(record, view.ids)
    if common.json:
        output.print_json(status.to_dict())
        return
    arguments = [*map(_json, status.args), *(f"{k}={_json(v)}" for k, v in status.kwargs.items())]
    pairs = [
        ("id", status.id),
        ("job", f"{status.name}({', '.join(arguments)})"),
        ("queue", status.queue),
        ("state", status.state),
        ("attempts", str(status.attempts)),
        ("enqueued", timestamp(record.enqueued)),
        ("due", timestamp(record.due)),
        ("started", timestamp(record.started)),
        ("finished", timestamp(record.finished)),
        ("progress", _progress(status.progress)),
        *[("step", f"{name} (finished {timestamp(at)})") for name, at in record.steps],
        ("result", _result(record)),
        ("reason", status.reason or ABSENT),
    ]
    output.echo(fields([pair for pair in pairs if pair[1] != ABSENT]))
    if (error := status.error) is not None:
        text = f"\n{error.traceback.rstrip()}\n{error.type}: {error.message}"
        output.echo("\n".join(map(escape_controls, text.split("\n"))))


@click.command()
@click.argument("job_id", metavar="ID")
@click.option("--force", is_flag=True, help="Also cancel a running job and discard its result.")
@global_options
@pass_global_options
def cancel(common: GlobalOptions, job_id: str, *, force: bool) -> None:
    """Cancel a job that has not finished."""
    with database.open_backend(common) as backend:
        record = backend.admin.job_cancel(job_seq(backend.ids, job_id), force=force)
    state = existing(record, job_id).state
    if state != "cancelled":
        hint = "pass --force to cancel a running job" if state == "running" else None
        raise JobError(f"cannot cancel job {job_id}: its state is {state}", hint=hint, state=state)
    if common.json:
        output.print_json({"id": job_id, "state": state})
    else:
        output.echo(f"job {job_id} is cancelled")


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


def _result(record: JobRecord) -> str:
    if record.state != "succeeded":
        return ABSENT
    return "damaged; run `embedq check`" if record.result is None else record.result.decode()


def _summary(record: JobRecord) -> str:
    if record.errors and record.state != "running":
        return f"{record.errors[-1].type}: {record.errors[-1].message}"
    return record.reason or _progress(record.progress)


def _progress(progress: JobProgress | None) -> str:
    if progress is None:
        return ABSENT
    total = "" if progress.total is None else f"/{progress.total}"
    return f"{progress.done}{total} {progress.message}".rstrip()
