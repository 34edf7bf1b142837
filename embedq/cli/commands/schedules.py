"""The commands of `embedq schedules`."""

from __future__ import annotations

import os
from collections.abc import Iterable
from datetime import datetime, tzinfo
from typing import TYPE_CHECKING, Any, Final

import click
import msgspec

from embedq.broker.jobs.bounds import make_bounds, make_period
from embedq.cli import database, output
from embedq.cli.commands.enqueue import QUEUE_HELP
from embedq.cli.formatting import ABSENT, table, timestamp
from embedq.cli.options import GlobalOptions, no_redact_option, with_global_options
from embedq.cli.values import parse_time
from embedq.clock import from_ms
from embedq.errors import InvalidOption, short_repr
from embedq.jobs.schedules.schedule_definition import make_definition
from embedq.jobs.status import ScheduleStatus, schedule_status
from embedq.limits import LIMITS
from embedq.names import check_key
from embedq.node.named_calls import find_job_queue
from embedq.support.printable import escape_controls

if TYPE_CHECKING:
    from embedq.access.records import ScheduleRecord

_TIME_HELP: Final = (
    "ISO 8601 such as 2027-01-31T08:00+01:00, or a Unix timestamp. A time without an offset is in "
    "the time zone of the schedule."
)


@click.command("list")
@no_redact_option
@with_global_options
def list_schedules(common: GlobalOptions) -> None:
    """List the schedules with their next run and the outcome of their last one, in UTC.

    A schedule becomes overdue when no running process declares it or, if it was set at run time,
    when no process runs jobs. One that has no tick left before its end is listed as ended.
    """
    view = database.open_reader(common)
    records = list(map(database.output_redactor(common, view).schedule, view.schedule_list()))
    statuses = [schedule_status(record, view.ids, view.now_ms()) for record in records]
    if common.json:
        data = [status.to_dict() for status in statuses]
        output.print_json({"schedules": data, "exact": not view.host_error})
        return
    rows = [
        (
            status.name,
            record.definition.expression,  # includes the start and the end
            status.tz,
            ABSENT if status.ended else timestamp(record.next_tick),
            timestamp(record.last_run),
            status.last_state or ABSENT,
            _state(status),
        )
        for record, status in zip(records, statuses, strict=True)
    ]
    head = ("NAME", "SCHEDULE", "TIME ZONE", "NEXT RUN", "LAST RUN", "OUTCOME", "STATE")
    output.echo(table(head, rows) if rows else "no schedules")


def _state(status: ScheduleStatus) -> str:
    if status.ended:
        return "ended"
    if status.paused or status.overdue:
        return "paused" if status.paused else "overdue"
    return "failing" if status.last_state in {"failed", "retrying"} else "active"


@click.command("set")
@click.argument("name")
@click.argument("job")
@click.option("--cron", metavar="EXPRESSION", help='A cron expression, such as "0 3 * * *".')
@click.option("--every", metavar="DURATION", help="A fixed interval, such as 10m.")
@click.option("--tz", default="UTC", metavar="ZONE", help="The time zone of --cron. Default: UTC.")
@click.option(
    "--start",
    metavar="TIME",
    help=f"The earliest time of a tick, from which --every counts: {_TIME_HELP}",
)
@click.option("--end", metavar="TIME", help="The latest time of a tick, in the format of --start.")
@click.option(
    "--args", default="[]", metavar="JSON", help="The positional arguments, as an array."
)
@click.option(
    "--kwargs", default="{}", metavar="JSON", help="The keyword arguments, as an object."
)
@click.option("--queue", metavar="NAME", help=QUEUE_HELP)
@click.option(
    "--catch-up",
    type=click.Choice(["latest", "all", "skip"]),
    default="latest",
    help="Which missed ticks to enqueue after downtime. Default: latest.",
)
@click.option(
    "--overlap",
    type=click.Choice(["allow", "skip"]),
    default="allow",
    help="Whether to enqueue a tick while an earlier run is unfinished. Default: allow.",
)
@with_global_options
def set_schedule(common: GlobalOptions, /, name: str, job: str, **options: Any) -> None:  # noqa: ANN401
    """Create or replace schedule NAME, which enqueues JOB. It remains until it is removed.

    The arguments are checked against the job's parameters only when the job runs.
    """
    from embedq.broker.jobs.timetable import Timetable  # noqa: PLC0415  # loads cronsim

    check_key(job, "job name")
    if (options["cron"] is None) == (options["every"] is None):
        message = "a schedule needs either --cron or --every"
        raise InvalidOption(message, hint='for example, --cron "0 3 * * *" or --every 10m')
    call = {
        "job": job,
        "args": _parse_json(options["args"], "--args", list[msgspec.Raw], "array"),
        "kwargs": _parse_json(options["kwargs"], "--kwargs", dict[str, msgspec.Raw], "object"),
        "typed": True,
    }
    zone = Timetable(options["cron"], options["every"], options["tz"]).zone
    bounds = make_bounds(
        _optional_time(options["start"], "--start", zone),
        _optional_time(options["end"], "--end", zone),
    )
    timetable = Timetable(options["cron"], options["every"], options["tz"], bounds)
    with database.open_backend(common) as backend:
        requested = options["queue"] or find_job_queue(backend, job)
        queue, priority = backend.admin.job_placement(job, requested)
        definition = make_definition(
            job,
            queue,
            msgspec.json.encode(call),
            {"priority": priority},
            timetable,
            catch_up=options["catch_up"],
            overlap=options["overlap"],
        )
        record = backend.admin.schedule_set(name, definition, bounds)
        status = schedule_status(record, backend.ids, backend.now_ms())
    if status.ended:
        state = "has ended"
    elif status.paused:
        state = "is paused"
    else:
        state = f"runs next at {timestamp(record.next_tick)} UTC"
    text = f"schedule {escape_controls(name)} {state}"
    output.print_result(status.to_dict(), text, as_json=common.json)


def _optional_time(text: str | None, option: str, zone: tzinfo) -> datetime | None:
    return None if text is None else parse_time(text, option, zone)


def _parse_json(text: str, option: str, expected: type, name: str) -> object:
    try:
        return msgspec.json.decode(text, type=expected)
    except (ValueError, RecursionError) as error:
        message = f"{option} must be a JSON {name}, got {short_repr(text)}: {error}"
        raise InvalidOption(message, argument=option) from None


@click.command()
@click.argument("name")
@with_global_options
def run(common: GlobalOptions, name: str) -> None:
    """Enqueue the job of schedule NAME now, and print its id. The next tick does not change."""
    with database.open_backend(common) as backend:
        job_id = backend.ids.encode(backend.admin.schedule_run(name, os.urandom(16).hex()))
    output.print_result({"schedule": name, "id": job_id}, job_id, as_json=common.json)


@click.command()
@click.argument("name")
@click.option(
    "--start", required=True, metavar="TIME", help=f"The earliest time of a tick: {_TIME_HELP}"
)
@click.option(
    "--end",
    required=True,
    metavar="TIME",
    help="The latest time of a tick. A date means 00:00 on that day.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="List the ticks in the schedule's time zone, and enqueue nothing.",
)
@with_global_options
def backfill(common: GlobalOptions, name: str, start: str, end: str, *, dry_run: bool) -> None:
    """Enqueue the job of schedule NAME for each tick in a past period, and print the ids.

    All calls are stored, or none. The next run is not affected. --dry-run applies the default
    limits for the size of a batch, which can differ from those of the host.
    """
    check_key(name, "schedule name")
    if dry_run:
        field = "ticks"
        lines = _local_ticks(common, name, start, end)
    else:
        field = "ids"
        with database.open_backend(common) as backend:
            zone = _zone_of(_find_schedule(backend.admin.schedule_list(), name))
            seqs = backend.admin.schedule_backfill(name, *_parse_period(start, end, zone))
            lines = [backend.ids.encode(seq) for seq in seqs]
    if lines or common.json:
        output.print_result(
            {"schedule": name, field: lines}, "\n".join(lines), as_json=common.json
        )
    else:
        output.note(f"schedule {name} has no ticks in this period", as_json=False)


def _find_schedule(records: Iterable[ScheduleRecord], name: str) -> ScheduleRecord:
    from embedq.broker.jobs.schedules import schedule_not_found  # noqa: PLC0415  # lazy import

    record = next((each for each in records if each.name == name), None)
    if record is None:
        raise schedule_not_found(name)
    return record


def _zone_of(record: ScheduleRecord) -> tzinfo:
    from embedq.broker.jobs.timetable import Timetable  # noqa: PLC0415  # loads cronsim

    return Timetable.parse(record.definition.expression, record.definition.tz).zone


def _parse_period(start: str, end: str, zone: tzinfo) -> tuple[int, int]:
    return make_period(parse_time(start, "--start", zone), parse_time(end, "--end", zone))


def _local_ticks(common: GlobalOptions, name: str, start: str, end: str) -> list[str]:
    """Return the ticks of a backfill as ISO 8601 in the schedule's time zone."""
    from embedq.broker.jobs.backfill import backfill_ticks  # noqa: PLC0415  # loads cronsim

    view = database.open_reader(common)
    record = _find_schedule(view.schedule_list(), name)
    zone = _zone_of(record)
    ticks = backfill_ticks(record, *_parse_period(start, end, zone), view.now_ms(), LIMITS)
    return [from_ms(tick).astimezone(zone).isoformat() for tick in ticks]


@click.command()
@click.argument("name")
@with_global_options
def pause(common: GlobalOptions, name: str) -> None:
    """Skip the runs of schedule NAME until it is resumed."""
    with database.open_backend(common) as backend:
        backend.admin.schedule_pause(name, paused=True)
    _report(common, name, "paused")


@click.command()
@click.argument("name")
@with_global_options
def resume(common: GlobalOptions, name: str) -> None:
    """Resume the paused schedule NAME with its next tick."""
    with database.open_backend(common) as backend:
        backend.admin.schedule_pause(name, paused=False)
    _report(common, name, "active")


@click.command()
@click.argument("name")
@with_global_options
def remove(common: GlobalOptions, name: str) -> None:
    """Remove schedule NAME, which stops it in all processes.

    A schedule that is still in the application's code returns when a process starts.
    """
    with database.open_backend(common) as backend:
        backend.admin.schedule_remove(name)
    _report(common, name, "removed")


def _report(common: GlobalOptions, name: str, state: str) -> None:
    text = f"schedule {escape_controls(name)} is {state}"
    output.print_result({"schedule": name, "state": state}, text, as_json=common.json)
