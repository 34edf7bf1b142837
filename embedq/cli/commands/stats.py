"""The read-only commands `embedq peek`, `embedq queues` and `embedq stats`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

import click

from embedq.cli import database, output
from embedq.cli.database import find_queue
from embedq.cli.formatting import (
    ABSENT,
    age,
    error_summary,
    iso,
    json_message,
    number,
    preview,
    table,
    timestamp,
    truncate,
)
from embedq.cli.options import GlobalOptions, no_redact_option, with_global_options
from embedq.cli.values import parse_identifier
from embedq.message import ErrorInfo
from embedq.support.printable import escape_controls

if TYPE_CHECKING:
    from embedq.access.records import DeliveryRow, GroupCount, OfflineStats, Owner, QueueCount
    from embedq.broker.monitoring.counts_report import CountsReport
    from embedq.broker.redaction.redactor import Redactor

_PEEK_LIMIT: Final = 1000
#: Dead letters by queue name and group name.
_DeadCounts = dict[tuple[str, str], int]


@click.command()
@click.argument("queue")
@click.option(
    "--count",
    type=click.IntRange(1, _PEEK_LIMIT),
    default=10,
    show_default=True,
    help="Maximum number of messages.",
)
@click.option("--after", metavar="ID|NO", help="Show only messages put after this one.")
@click.option("--full", is_flag=True, help="Do not truncate bodies and errors.")
@no_redact_option
@with_global_options
def peek(common: GlobalOptions, queue: str, count: int, after: str | None, *, full: bool) -> None:
    """Print the messages of QUEUE in put order, without consuming them.

    This includes leased, delayed and retained messages. If there are several consumer groups,
    ATTEMPTS is the highest count and LAST ERROR is the most recent error of any group.
    """
    view = database.open_reader(common)
    row = find_queue(view, queue)
    start = parse_identifier(after) if after not in (None, "0") else 0
    messages = view.range(
        row.id, view.ids.decode(start) if isinstance(start, str) else start, count
    )
    deliveries: dict[int, list[DeliveryRow]] = {message.seq: [] for message in messages}
    for delivery in view.deliveries(list(deliveries)):
        deliveries[delivery.seq].append(delivery)
    redact = database.output_redactor(common, view)
    found = [
        (redact.message(each), *_attempts(deliveries[each.seq], redact.for_body(each.body)))
        for each in messages
    ]
    if common.json:
        data = [
            {**json_message(view.ids, queue, message), "attempts": attempts, "last_error": error}
            for message, attempts, error in found
        ]
        output.print_json({"queue": queue, "messages": data, "exact": not view.host_error})
        return
    if not messages:
        output.echo("no messages")
        return
    now = view.now_ms()
    rows = [
        (
            view.ids.encode(message.seq),
            str(message.seq),
            age((now - message.put_at) / 1000),
            str(message.priority),
            str(attempts),
            number(len(message.body)),
            preview(message.body, len(message.body) * 10 if full else 60),
            (error or "") if full else truncate(error or ""),
        )
        for message, attempts, error in found
    ]
    errors = "LAST ERROR" if any(error for _, _, error in found) else ""
    head = ("ID", "NO", "AGE", "PRIORITY", "ATTEMPTS", "BYTES", "BODY", errors)
    output.echo(table(head, rows, right="NO AGE PRIORITY ATTEMPTS BYTES"))


def _attempts(deliveries: list[DeliveryRow], redact: Redactor) -> tuple[int, str | None]:
    """Return a message's attempt count and its redacted last error."""
    count = max((each.attempt for each in deliveries), default=0)
    errors = [(each.ended or 0, each.attempt, each.error) for each in deliveries if each.error]
    if not errors:
        return count, None
    return count, redact(error_summary(ErrorInfo.decode(max(errors)[-1])))


@click.command()
@with_global_options
def queues(common: GlobalOptions) -> None:
    """List the queues with their message counts and the age of the oldest message.

    MESSAGES counts the messages that at least one group has not settled.
    """
    report = database.open_reader(common).counts()
    snapshot = report.counts
    if common.json:
        output.print_json(_json_report(report, snapshot.queues))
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
    output.echo(_footer(report))


def _status(queue: QueueCount, group: str | None = None) -> str:
    """Return the status of a queue, or of one of its groups."""
    parts = []
    if queue.paused:
        parts.append("paused")
    if any(each.failing for each in queue.groups if group in {None, each.name}):
        parts.append("failing")
    if queue.stranded:
        parts.append(f"{number(queue.stranded)} stranded")
    return ", ".join(parts)


@click.command()
@click.argument("queue", required=False)
@with_global_options
def stats(common: GlobalOptions, queue: str | None) -> None:
    """Show message counts per consumer group, for QUEUE or for all queues.

    WAITING includes DELAYED and INTERRUPTED. DELAYED messages are not due yet, because of a delay,
    the backoff of a retry or the suspension of a job. INTERRUPTED messages were leased when a host
    crashed and will be redelivered. LEASED messages are being handled now.
    DEAD counts dead letters; list them with `embedq dead list`. OLDEST is the age of the oldest
    unsettled message, and OVERDUE the longest time that a waiting message has been due.
    A group is marked "failing" if its latest attempts have all failed.
    """
    report = database.open_reader(common).counts()
    snapshot, dead = report.counts, report.dead
    chosen = [each for each in snapshot.queues if queue in {None, each.name}]
    if queue is not None and not chosen:
        raise database.queue_not_found(queue, [each.name for each in snapshot.queues])
    if common.json:
        output.print_json(_json_report(report, chosen))
        return
    rows = [
        (*row, _status(each, row[1]))
        for each in chosen
        for row in _group_rows(each, snapshot, dead)
    ]
    numbers = "WAITING DELAYED LEASED INTERRUPTED DEAD OLDEST OVERDUE"
    output.echo(table(("QUEUE", "GROUP", *numbers.split(), ""), rows, right=numbers))
    output.echo(_footer(report))


def _group_rows(
    queue: QueueCount, snapshot: OfflineStats, dead: _DeadCounts
) -> Iterator[tuple[str, ...]]:
    other_dead = queue.dead
    for group in queue.groups:
        group_dead = dead.get((queue.name, group.name), 0)
        other_dead -= group_dead
        counts = (group.waiting, group.delayed, group.leased, group.interrupted, group_dead)
        yield (queue.name, group.name, *map(number, counts), *_ages(group, snapshot))
    if not queue.groups:
        ages = _ages(queue, snapshot)
        yield (queue.name, ABSENT, number(queue.length), "", "", "", number(queue.dead), *ages)
    elif other_dead > 0:  # dead letters of deleted groups
        yield (queue.name, ABSENT, "", "", "", "", number(other_dead), "", "")


def _ages(count: QueueCount | GroupCount, snapshot: OfflineStats) -> tuple[str, str]:
    return age(_age(count.oldest_at, snapshot)), age(_age(count.due_at, snapshot))


def _age(at: int | None, snapshot: OfflineStats) -> float | None:
    return None if at is None else max(0, snapshot.at_ms - at) / 1000


def host_for_json(owner: Owner | None, machine: str = "") -> dict[str, object] | None:
    """Return the JSON description of the running host, or None."""
    if owner is None or not owner.alive:
        return None
    host = {"pid": owner.pid, "since": iso(owner.started_ms), "version": owner.version}
    return {**host, "machine": machine} if machine else {**host}


def host_text(owner: Owner | None, machine: str = "") -> str:
    """Describe the running host."""
    if owner is None or not owner.alive:
        return "no host"
    if machine:
        return f"host: process {owner.pid or 'unknown'} on {escape_controls(machine)}"
    process = "in another container" if owner.pid is None else f"{owner.pid}"
    since = "" if owner.started_ms is None else f", since {timestamp(owner.started_ms)}"
    return f"host: process {process}{since}"


def _json_report(report: CountsReport, chosen: Iterable[QueueCount]) -> dict[str, object]:
    snapshot, host = report.counts, host_for_json(report.owner, report.machine)
    data = [_json_queue(each, snapshot, report.dead) for each in chosen]
    return {"at": iso(snapshot.at_ms), "exact": snapshot.exact, "host": host, "queues": data}


def _json_queue(queue: QueueCount, snapshot: OfflineStats, dead: _DeadCounts) -> dict[str, object]:
    return {
        "name": queue.name,
        "paused": queue.paused,
        "length": queue.length,
        "stored": queue.stored,
        "dead": queue.dead,
        "max_length": queue.policy.max_length,
        "stranded": queue.stranded,
        "oldest_s": _age(queue.oldest_at, snapshot),
        "overdue_s": _age(queue.due_at, snapshot),
        "groups": [
            {
                "name": group.name,
                "waiting": group.waiting,
                "delayed": group.delayed,
                "leased": group.leased,
                "interrupted": group.interrupted,
                "dead": dead.get((queue.name, group.name), 0),
                "oldest_s": _age(group.oldest_at, snapshot),
                "overdue_s": _age(group.due_at, snapshot),
                "consecutive_failures": group.consecutive_failures,
                "failing": group.failing,
            }
            for group in queue.groups
        ],
    }


def _footer(report: CountsReport) -> str:
    snapshot, host = report.counts, host_text(report.owner, report.machine)
    accuracy = "exact counts" if snapshot.exact else "approximate counts"
    return f"\n{timestamp(snapshot.at_ms)}, {accuracy}; {host}"
