"""The schedule commands `embedq schedules list`, `run`, `pause`, `resume` and `remove`."""

from __future__ import annotations

import os

import click

from embedq.cli import database, output
from embedq.cli.formatting import table, timestamp
from embedq.cli.options import GlobalOptions, global_options, pass_global_options
from embedq.jobs.status import schedule_status
from embedq.support.printable import escape_controls


@click.command("list")
@global_options
@pass_global_options
def list_schedules(common: GlobalOptions) -> None:
    """List the schedules with their next run, in UTC.

    A schedule becomes overdue when no running process declares it.
    """
    view = database.open_reader(common)
    records = view.schedule_list()
    statuses = [schedule_status(record, view.ids, view.now_ms()) for record in records]
    if common.json:
        output.print_json({"schedules": [status.to_dict() for status in statuses]})
        return
    rows = [
        (
            status.name,
            status.expression,
            status.tz,
            timestamp(record.next_tick),
            timestamp(record.last_run),
            "paused" if status.paused else "overdue" if status.overdue else "active",
        )
        for record, status in zip(records, statuses, strict=True)
    ]
    head = ("NAME", "SCHEDULE", "TIME ZONE", "NEXT RUN", "LAST RUN", "STATE")
    output.echo(table(head, rows) if rows else "no schedules")


@click.command()
@click.argument("name")
@global_options
@pass_global_options
def run(common: GlobalOptions, name: str) -> None:
    """Enqueue the job of schedule NAME now, and print its id. The next run is not affected."""
    with database.open_backend(common) as backend:
        job_id = backend.ids.encode(backend.admin.schedule_run(name, os.urandom(16).hex()))
    if common.json:
        output.print_json({"schedule": name, "id": job_id})
    else:
        output.echo(job_id)


@click.command()
@click.argument("name")
@global_options
@pass_global_options
def pause(common: GlobalOptions, name: str) -> None:
    """Skip the runs of schedule NAME until it is resumed."""
    with database.open_backend(common) as backend:
        backend.admin.schedule_pause(name, paused=True)
    _report(common, name, "paused")


@click.command()
@click.argument("name")
@global_options
@pass_global_options
def resume(common: GlobalOptions, name: str) -> None:
    """Resume the paused schedule NAME."""
    with database.open_backend(common) as backend:
        backend.admin.schedule_pause(name, paused=False)
    _report(common, name, "active")


@click.command()
@click.argument("name")
@global_options
@pass_global_options
def remove(common: GlobalOptions, name: str) -> None:
    """Delete schedule NAME. An application that still declares it will create it again."""
    with database.open_backend(common) as backend:
        backend.admin.schedule_remove(name)
    _report(common, name, "removed")


def _report(common: GlobalOptions, name: str, state: str) -> None:
    if common.json:
        output.print_json({"schedule": name, "state": state})
    else:
        output.echo(f"schedule {escape_controls(name)} is {state}")
