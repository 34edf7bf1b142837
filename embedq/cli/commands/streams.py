"""The commands of `embedq streams`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click
from msgspec.structs import replace

from embedq.app.streams import check_stream_name
from embedq.cli import database, output
from embedq.cli.formatting import ABSENT, age, number, table, timestamp
from embedq.cli.options import GlobalOptions, no_redact_option, with_global_options
from embedq.clock import to_ms
from embedq.support.printable import escape_controls

if TYPE_CHECKING:
    from embedq.broker.monitoring.streams import StreamStatus
    from embedq.broker.streams import StreamAction

_COLUMNS = ("NAME", "STATE", "WORKER", "BATCH", "BATCH AT", "ROWS/S", "LAG", "STARTS")


@click.command("list")
@no_redact_option
@with_global_options
def list_streams(common: GlobalOptions) -> None:
    """List the supervised streams with their last batch, in UTC, and their last error.

    ROWS/S covers the last minute. LAG is the age of the oldest message that no completed batch has
    read. A stream is waiting while no process runs it.
    """
    view = database.open_reader(common)
    hide = database.output_redactor(common, view).text
    found = [
        replace(x, last_error=x.last_error and hide(x.last_error)) for x in view.stream_list()
    ]
    if common.json:
        data = [each.to_dict() for each in found]
        output.print_json({"streams": data, "exact": not view.host_error})
        return
    rows = list(map(_row, found))
    output.echo(table(_COLUMNS, rows, "BATCH ROWS/S LAG STARTS") if rows else "no streams")
    for each in found:
        if each.last_error_at is not None:
            time = timestamp(to_ms(each.last_error_at.timestamp()))
            text = f"last error of {each.name} at {time}: {each.last_error}"
            output.echo("\n" + escape_controls(text))


def _row(status: StreamStatus) -> tuple[str, ...]:
    finished = status.last_batch_at
    return (
        status.name,
        status.state,
        status.worker or ABSENT,
        ABSENT if status.last_batch is None else str(status.last_batch),
        timestamp(None if finished is None else to_ms(finished.timestamp())),
        number(round(status.rows_per_second)),
        ABSENT if status.lag_s is None else age(status.lag_s),
        number(status.starts),
    )


@click.command()
@click.argument("name")
@with_global_options
def pause(common: GlobalOptions, name: str) -> None:
    """Stop stream NAME until it is resumed. It is listed as stopping until its query has ended."""
    _control(common, name, "pause", "paused")


@click.command()
@click.argument("name")
@with_global_options
def resume(common: GlobalOptions, name: str) -> None:
    """Let the paused stream NAME continue from its checkpoint."""
    _control(common, name, "resume", "resumed")


@click.command()
@click.argument("name")
@with_global_options
def restart(common: GlobalOptions, name: str) -> None:
    """Start stream NAME again from its checkpoint, whatever its state."""
    _control(common, name, "restart", "restarted")


@click.command()
@click.argument("name")
@with_global_options
def remove(common: GlobalOptions, name: str) -> None:
    """Forget stream NAME, which no running process may declare.

    Its checkpoint remains. So do the groups of its sources, which keep their unread messages.
    """
    _control(common, name, "remove", "removed")


def _control(common: GlobalOptions, name: str, action: StreamAction, result: str) -> None:
    check_stream_name(name)
    with database.open_backend(common) as backend:
        backend.admin.stream_control(name, action)
    text = f"{result} stream {name}"
    output.print_result({"stream": name, "action": action}, text, as_json=common.json)
