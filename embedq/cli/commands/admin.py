"""The queue administration commands `embedq pause`, `embedq resume` and `embedq purge`."""

from __future__ import annotations

import click

from embedq.cli import database, output
from embedq.cli.formatting import pluralize
from embedq.cli.options import GlobalOptions, global_options, pass_global_options
from embedq.printable import escape_controls


@click.command()
@click.argument("queue")
@global_options
@pass_global_options
def pause(common: GlobalOptions, queue: str) -> None:
    """Pause delivery from QUEUE until `embedq resume`.

    Puts and running handlers are not affected. The queue stays paused after a restart.
    """
    _set_paused(common, queue, paused=True)


@click.command()
@click.argument("queue")
@global_options
@pass_global_options
def resume(common: GlobalOptions, queue: str) -> None:
    """Resume delivery from QUEUE."""
    _set_paused(common, queue, paused=False)


def _set_paused(common: GlobalOptions, queue: str, *, paused: bool) -> None:
    with database.open_backend(common) as backend:
        changed = database.require_queue(backend, queue).paused != paused
        if changed:
            backend.admin.pause(queue, paused=paused)
    if common.json:
        output.print_json({"queue": queue, "paused": paused, "changed": changed})
    else:
        before = "" if changed else " already"
        output.echo(f"{escape_controls(queue)} is{before} {'paused' if paused else 'running'}")


@click.command()
@click.argument("queue")
@click.option("--group", help="Purge only this consumer group. Other groups keep their messages.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@global_options
@pass_global_options
def purge(common: GlobalOptions, queue: str, group: str | None, *, yes: bool) -> None:
    """Delete all messages of QUEUE, or one group's unsettled messages. This cannot be undone.

    Dead letters are kept; use `embedq dead purge` to delete them.
    """
    what = f"of group {group!r} of {queue!r}" if group else f"of {queue!r}"
    output.confirm(f"Remove all messages {what}?", yes=yes)
    with (
        database.open_backend(common) as backend,
        output.Progress(f"purging {escape_controls(queue)}", as_json=common.json) as bar,
    ):
        database.require_queue(backend, queue)  # for the hint that lists existing queues
        removed = backend.admin.purge(queue, group, progress=bar)
    if common.json:
        output.print_json({"queue": queue, "group": group, "removed": removed})
    else:
        output.echo(f"{pluralize(removed, 'message')} removed")
