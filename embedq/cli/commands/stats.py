"""The read-only commands `embedq peek`, `embedq queues` and `embedq stats`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

from embedq.cli import database, output
from embedq.cli.database import find_queue
from embedq.cli.formatting import ABSENT, age, iso, json_message, number, preview, table, timestamp
from embedq.cli.options import GlobalOptions, global_options, pass_global_options

if TYPE_CHECKING:
    from embedq.storage.lockfile import Owner
    from embedq.storage.readonly import GroupCount, OfflineStats, QueueCount

_PEEK_LIMIT: Final = 1000


@click.command()
@click.argument("queue")
@click.option(
    "--count",
    type=click.IntRange(1, _PEEK_LIMIT),
    default=10,
    show_default=True,
    help="Maximum number of messages.",
)
@click.option("--after", metavar="ID", help="Show only messages put after this one.")
@click.option("--full", is_flag=True, help="Do not truncate bodies.")
@global_options
@pass_global_options
def peek(common: GlobalOptions, queue: str, count: int, after: str | None, *, full: bool) -> None:
    """Print the messages of QUEUE in put order, without consuming them.

    This includes leased, delayed and retained messages.
    """
    view = database.open_readonly(common)
    row = find_queue(view, queue)
    first = 0 if after is None else view.ids.decode(after)
    messages = view.range(row.id, first, count)
    if common.json:
        data = [json_message(view.ids, queue, message) for message in messages]
        output.print_json({"queue": queue, "messages": data})
        return
    if not messages:
        output.echo("no messages")
        return
    now = view.now_ms()
    output.echo(
        table(
            ("ID", "AGE", "PRIORITY", "BYTES", "BODY"),
            [
                (
                    view.ids.encode(message.seq),
                    age((now - message.put_at) / 1000),
                    str(message.priority),
                    number(len(message.body)),
                    preview(message.body, len(message.body) * 10 if full else 60),
                )
                for message in messages
            ],
            right="AGE PRIORITY BYTES",
        )
    )


@click.command()
@global_options
@pass_global_options
def queues(common: GlobalOptions) -> None:
    """List the queues with their message counts and the age of the oldest message.

    MESSAGES counts the messages that at least one group has not settled.
    """
    snapshot, owner = _read_counts(common)
    if common.json:
        data = [_json_queue(queue, snapshot) for queue in snapshot.queues]
        output.print_json({**_json_head(snapshot, owner), "queues": data})
        return
    rows = [
        (
            queue.name,
            number(queue.length),
            number(sum(group.leased for group in queue.groups)),
            number(queue.dead),
            str(len(queue.groups)),
            age(_age(queue.oldest_at, snapshot)),
            _status(queue),
        )
        for queue in snapshot.queues
    ]
    head = ("QUEUE", "MESSAGES", "LEASED", "DEAD", "GROUPS", "OLDEST", "")
    output.echo(table(head, rows, right="MESSAGES LEASED DEAD GROUPS OLDEST"))
    output.echo(_footer(snapshot, owner))


def _status(queue: QueueCount) -> str:
    stranded = f"{number(queue.stranded)} stranded" if queue.stranded else ""
    return ", ".join(filter(None, ["paused" if queue.paused else "", stranded]))


@click.command()
@click.argument("queue", required=False)
@global_options
@pass_global_options
def stats(common: GlobalOptions, queue: str | None) -> None:
    """Show message counts per consumer group, for QUEUE or for all queues.

    WAITING includes DELAYED messages, which are not due yet, and INTERRUPTED messages, which were
    leased when a host crashed and will be redelivered. LEASED messages are being handled now.
    """
    snapshot, owner = _read_counts(common)
    chosen = [each for each in snapshot.queues if queue in {None, each.name}]
    if queue is not None and not chosen:
        raise database.queue_not_found(queue, [each.name for each in snapshot.queues])
    if common.json:
        data = [_json_queue(each, snapshot) for each in chosen]
        output.print_json({**_json_head(snapshot, owner), "queues": data})
        return
    rows = []
    for each in chosen:
        rows += [_group_row(each.name, group, snapshot) for group in each.groups]
        if not each.groups:
            count = number(each.length)
            rows.append(
                (each.name, ABSENT, count, "", "", "", age(_age(each.oldest_at, snapshot)))
            )
    head = ("QUEUE", "GROUP", "WAITING", "DELAYED", "LEASED", "INTERRUPTED", "OLDEST")
    output.echo(table(head, rows, right="WAITING DELAYED LEASED INTERRUPTED OLDEST"))
    output.echo(_footer(snapshot, owner))


def _group_row(queue: str, group: GroupCount, snapshot: OfflineStats) -> tuple[str, ...]:
    return (
        queue,
        group.name,
        number(group.waiting),
        number(group.delayed),
        number(group.leased),
        number(group.interrupted),
        age(_age(group.oldest_at, snapshot)),
    )


def _read_counts(common: GlobalOptions) -> tuple[OfflineStats, Owner | None]:
    from embedq.storage.lockfile import owner_of  # noqa: PLC0415
    from embedq.storage.readonly import collect_stats  # noqa: PLC0415

    view = database.open_readonly(common)
    owner = owner_of(view.path)
    alive = owner is not None and owner.alive
    return collect_stats(view, alive=alive), owner


def _age(at: int | None, snapshot: OfflineStats) -> float | None:
    return None if at is None else max(0, snapshot.at_ms - at) / 1000


def host_for_json(owner: Owner | None) -> dict[str, object] | None:
    """Return the JSON description of the running host, or None."""
    if owner is None or not owner.alive:
        return None
    return {"pid": owner.pid, "since": iso(owner.started_ms), "version": owner.version}


def host_text(owner: Owner | None) -> str:
    """Describe the running host."""
    if owner is None or not owner.alive:
        return "no host"
    process = "in another container" if owner.pid is None else f"{owner.pid}"
    since = "" if owner.started_ms is None else f", since {timestamp(owner.started_ms)}"
    return f"host: process {process}{since}"


def _json_head(snapshot: OfflineStats, owner: Owner | None) -> dict[str, object]:
    return {"at": iso(snapshot.at_ms), "exact": snapshot.exact, "host": host_for_json(owner)}


def _json_queue(queue: QueueCount, snapshot: OfflineStats) -> dict[str, object]:
    return {
        "name": queue.name,
        "paused": queue.paused,
        "length": queue.length,
        "stored": queue.stored,
        "dead": queue.dead,
        "max_length": queue.policy.max_length,
        "stranded": queue.stranded,
        "oldest_s": _age(queue.oldest_at, snapshot),
        "groups": [
            {
                "name": group.name,
                "waiting": group.waiting,
                "delayed": group.delayed,
                "leased": group.leased,
                "interrupted": group.interrupted,
                "oldest_s": _age(group.oldest_at, snapshot),
            }
            for group in queue.groups
        ],
    }


def _footer(snapshot: OfflineStats, owner: Owner | None) -> str:
    accuracy = "exact counts" if snapshot.exact else "approximate counts (the host was writing)"
    return f"\n{timestamp(snapshot.at_ms)}, {accuracy}; {host_text(owner)}"
