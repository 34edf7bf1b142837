"""The queue administration commands `embedq pause`, `resume`, `purge` and `delete`."""

from __future__ import annotations

import click

from embedq.cli import database, output
from embedq.cli.formatting import pluralize
from embedq.cli.options import GlobalOptions, with_global_options
from embedq.errors import GroupNotFound
from embedq.names import refuse_settings_queue
from embedq.platform.shell import quote
from embedq.support.printable import escape_controls


@click.command()
@click.argument("queue")
@with_global_options
def pause(common: GlobalOptions, queue: str) -> None:
    """Pause delivery from QUEUE until `embedq resume`.

    Puts and running handlers are not affected. The queue stays paused after a restart.
    """
    _set_paused(common, queue, paused=True)


@click.command()
@click.argument("queue")
@with_global_options
def resume(common: GlobalOptions, queue: str) -> None:
    """Resume delivery from QUEUE."""
    _set_paused(common, queue, paused=False)


def _set_paused(common: GlobalOptions, queue: str, *, paused: bool) -> None:
    with database.open_backend(common) as backend:
        changed = database.require_queue(backend, queue).paused != paused
        if changed:
            backend.admin.pause(queue, paused=paused)
    before = "" if changed else " already"
    text = f"{escape_controls(queue)} is{before} {'paused' if paused else 'running'}"
    result = {"queue": queue, "paused": paused, "changed": changed}
    output.print_result(result, text, as_json=common.json)


@click.command()
@click.argument("queue")
@click.option("--group", help="Purge only this consumer group. Other groups keep their messages.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@with_global_options
def purge(common: GlobalOptions, queue: str, group: str | None, *, yes: bool) -> None:
    """Delete all messages of QUEUE, or one group's unsettled messages. This cannot be undone.

    Dead letters are kept; use `embedq dead purge` to delete them.
    """
    refuse_settings_queue(queue)
    what = f"of group {group!r} of {queue!r}" if group else f"of {queue!r}"
    output.confirm(f"Remove all messages {what}?", yes=yes)
    with (
        database.open_backend(common) as backend,
        output.Progress(f"purging {escape_controls(queue)}", as_json=common.json) as bar,
    ):
        database.require_queue(backend, queue)  # for the hint that lists existing queues
        removed = backend.admin.purge(queue, group, progress=bar)
    result = {"queue": queue, "group": group, "removed": removed}
    output.print_result(result, f"{pluralize(removed, 'message')} removed", as_json=common.json)


@click.command()
@click.argument("queue")
@click.option("--group", help="Delete only this consumer group.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@with_global_options
def delete(common: GlobalOptions, queue: str, group: str | None, *, yes: bool) -> None:
    """Delete QUEUE with its messages, dead letters, groups and settings. This cannot be undone.

    With --group, delete that group and the messages that none of the remaining groups is waiting
    for. Its dead letters are kept. Deleting the only group keeps the messages.

    Running consumers of the queue or group stop. An application that still uses the name creates
    it again.
    """
    # The database is not held open during the prompt, which would block applications.
    with database.open_backend(common) as backend:
        names = [each.name for each in database.require_queue(backend, queue).groups]
        if group is None:
            stats = backend.admin.queue_stats(queue)
            content = (
                f"{pluralize(stats.length, 'message')} and {pluralize(stats.dead, 'dead letter')}"
            )
            question = f"Delete queue {queue!r} with {content}?"
        elif group in names:
            content = pluralize(backend.admin.group_stats(queue, group).waiting, "waiting message")
            question = f"Delete group {group!r} of queue {queue!r}, which has {content}?"
        else:
            raise GroupNotFound(
                f"queue {queue!r} has no group {group!r}",
                hint=f"existing groups: {', '.join(map(repr, names)) or 'none'}",
            )
    output.confirm(question, yes=yes)
    result: dict[str, object] = {"queue": queue, "group": group, "deleted": True}
    with (
        database.open_backend(common) as backend,
        output.Progress(f"deleting {escape_controls(queue)}", as_json=common.json) as bar,
    ):
        if group is None:
            result["removed"] = removed = backend.admin.delete_queue(queue, progress=bar)
            text = f"deleted queue {queue!r} and {pluralize(removed, 'message')}"
        else:
            backend.admin.remove_group(queue, group)
            text = f"deleted group {group!r} of queue {queue!r}"
    output.print_result(result, text, as_json=common.json)


def delete_group_command(queue: str, group: str) -> str:
    """Return the command that deletes a group, for use in hints."""
    return f"`embedq delete {quote(queue)} --group {quote(group)}`"
