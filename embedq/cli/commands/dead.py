"""The dead-letter commands `embedq dead list`, `show`, `redrive` and `purge`."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import click

from embedq.broker.dead_letters import DeadLetterReader, DeadLetters
from embedq.cli import database, output
from embedq.cli.database import find_queue
from embedq.cli.formatting import (
    age,
    body_text,
    error_summary,
    fields,
    iso,
    pluralize,
    preview,
    table,
    timestamp,
    truncate,
)
from embedq.cli.options import GlobalOptions, combine, no_redact_option, with_global_options
from embedq.cli.output import confirm
from embedq.cli.values import parse_identifier, parse_period
from embedq.envelope.lifecycle import Reason
from embedq.errors import InvalidOption, UnknownMessage
from embedq.payload import content_type
from embedq.support.humanize import elapsed
from embedq.support.printable import escape_controls

if TYPE_CHECKING:
    from embedq.access.view import View
    from embedq.message import AttemptRecord, DeadLetter, Receipt


_MOVED_BY: Final = "command line"
_LIST_LIMIT: Final = 10_000


_filter_options = combine(
    click.option(
        "--reason",
        type=click.Choice([str(reason) for reason in Reason], case_sensitive=False),
        help="Filter by reason.",
    ),
    click.option(
        "--since",
        metavar="TIME",
        help="Filter by earliest time of dead-lettering: 2027-01-31, 22:00, or 2h (an age).",
    ),
    click.option("--until", metavar="TIME", help="Like --since, but before then."),
    click.option("--group", help="Filter by consumer group."),
    click.option("--error", metavar="TEXT", help="Filter by text in the last error."),
)


def _parse_filters(filters: dict[str, str | None]) -> dict[str, Any]:
    """Convert filter options to keyword arguments of the dead-letter API."""
    return {**filters, **parse_period(filters["since"], filters["until"])}


def _reader(view: View, queue: str) -> DeadLetterReader:
    return DeadLetterReader(find_queue(view, queue), view, view.ids, view.now_ms)


@click.command("list")
@click.argument("queue", required=False)
@_filter_options
@click.option(
    "--limit",
    type=click.IntRange(1, _LIST_LIMIT),
    default=100,
    show_default=True,
    help="Maximum number of dead letters.",
)
@click.option("--after", metavar="ID|NO", default="0", help="Start after this dead letter.")
@no_redact_option
@with_global_options
def list_letters(
    common: GlobalOptions, /, queue: str | None, limit: int, after: str, **filters: str | None
) -> None:
    """List the dead letters of QUEUE, or of all queues, oldest first."""
    view = database.open_reader(common)
    names = [queue] if queue is not None else view.queues()
    criteria = _parse_filters(filters)
    readers = [_reader(view, name) for name in names]
    start = _start_number(readers, after, filters["group"])
    found: list[DeadLetter] = []
    for letters in readers:
        # Numbers are shared by all queues, so --after needs the lowest ones across them.
        found += letters.list(limit=limit, after=start, **criteria)
        found = sorted(found, key=lambda letter: letter.number)[:limit]
    found = list(map(database.output_redactor(common, view).dead_letter, found))
    if common.json:
        data = [_json_letter(letter, detailed=False) for letter in found]
        output.print_json({"letters": data})
    elif found:
        output.echo(_listing(found, view.now_ms()))
    else:
        output.echo("no dead letters")


def _start_number(readers: list[DeadLetterReader], after: str, group: str | None) -> int:
    """Return the dead-letter number that --after refers to."""
    identifier = 0 if after == "0" else parse_identifier(after)
    if isinstance(identifier, int):
        return identifier
    for letters in readers:
        with suppress(UnknownMessage):
            return letters.show(identifier, group).number
    raise InvalidOption(
        f"--after {after!r} does not identify a dead letter",
        hint="use a value from the ID or NO column of `embedq dead list`",
        argument="after",
    )


def _attempts(letter: DeadLetter) -> int:
    """Return the number of attempts. An import keeps only the record of the last one."""
    return letter.attempts[-1].attempt if letter.attempts else 0


def _listing(found: list[DeadLetter], now: int) -> str:
    rows = [
        (
            str(letter.number),
            letter.id,
            letter.queue,
            letter.group,
            letter.reason,
            age((now - letter.died_ms) / 1000),
            str(_attempts(letter)),
            truncate(_last_error(letter)),
        )
        for letter in found
    ]
    head = ("NO", "ID", "QUEUE", "GROUP", "REASON", "DIED", "ATTEMPTS", "LAST ERROR")
    return table(head, rows, right="NO DIED ATTEMPTS")


def _last_error(letter: DeadLetter) -> str:
    error = letter.attempts[-1].error if letter.attempts else None
    return letter.detail if error is None else error_summary(error)


@click.command()
@click.argument("queue")
@click.argument("id", metavar="ID|NO")
@click.option("--group", help="Select the dead letter of this consumer group.")
@click.option("--raw", is_flag=True, help="Write only the body, unchanged.")
@no_redact_option
@with_global_options
def show(common: GlobalOptions, queue: str, id: str, group: str | None, *, raw: bool) -> None:
    """Show the reason, headers, attempts and body of a dead letter in QUEUE.

    Identify it by message ID or by its number, the NO column of `embedq dead list`. Secrets are
    hidden, except with --raw or --no-redact.
    """
    view = database.open_reader(common)
    letter = _find(_reader(view, queue), queue, id, group)
    if raw:
        output.write_bytes(letter.body)
        return
    letter = database.output_redactor(common, view).dead_letter(letter)
    if common.json:
        output.print_json(_json_letter(letter, detailed=True))
    else:
        output.echo(_letter_text(letter))


def _find(letters: DeadLetterReader, queue: str, identifier: str, group: str | None) -> DeadLetter:
    """Find a dead letter by message id or number. Ids are always longer than numbers."""
    number = parse_identifier(identifier)
    if isinstance(number, str):
        return letters.show(number, group)
    for letter in letters.list(after=number - 1, limit=1):
        if letter.number == number and group in {None, letter.group}:
            return letter
    raise UnknownMessage(
        f"queue {queue!r} has no dead letter number {number}",
        hint="see the NO column of `embedq dead list`",
    )


def _letter_text(letter: DeadLetter) -> str:
    parts = [
        fields(
            [
                ("id", letter.id),
                ("number", str(letter.number)),
                ("queue", letter.queue),
                ("group", letter.group),
                ("reason", letter.reason),
                ("detail", letter.detail),
                ("put", timestamp(letter.put_at_ms)),
                ("died", timestamp(letter.died_ms)),
                ("moved by", letter.moved_by),
                ("priority", str(letter.priority)),
                ("ordering key", letter.ordering_key or ""),
                ("content type", content_type(letter.kind)),
                *((f"header {escape_controls(n)}", v) for n, v in (letter.headers or {}).items()),
            ]
        )
    ]
    parts += [_attempt_text(record) for record in letter.attempts]
    parts.append(f"body, {pluralize(len(letter.body), 'byte')}:\n{body_text(letter.body)}")
    return "\n\n".join(parts)


def _attempt_text(record: AttemptRecord) -> str:
    outcome = "open" if record.outcome is None else record.outcome.name.lower()
    if record.ended_ms is not None:
        outcome += f" after {elapsed((record.ended_ms - record.started_ms) / 1000)}"
    head = f"attempt {record.attempt}: {outcome}, {timestamp(record.started_ms)}"
    if record.worker:
        head += f", {escape_controls(record.worker)}"
    error = record.error
    if error is None:
        return head
    text = f"{head}\n  {escape_controls(error.type)}: {escape_controls(error.message)}"
    lines = [escape_controls(line) for line in error.traceback.splitlines()]
    return "\n".join([text, *(f"  | {line}" for line in lines)])


def _json_letter(letter: DeadLetter, *, detailed: bool) -> dict[str, object]:
    data: dict[str, object] = {
        "id": letter.id,
        "seq": letter.seq,
        "number": letter.number,
        "queue": letter.queue,
        "group": letter.group,
        "reason": letter.reason,
        "detail": letter.detail,
        "put_at": iso(letter.put_at_ms),
        "died_at": iso(letter.died_ms),
        "moved_by": letter.moved_by,
        "attempts": _attempts(letter),
        "last_error": _last_error(letter),
    }
    if not detailed:
        return {**data, "preview": preview(letter.body)}
    return {
        **data,
        "attempts": [_json_attempt(record) for record in letter.attempts],
        "priority": letter.priority,
        "ordering_key": letter.ordering_key,
        "headers": None if letter.headers is None else dict(letter.headers),
        "content_type": content_type(letter.kind),
        **output.json_body(letter.body),
    }


def _json_attempt(record: AttemptRecord) -> dict[str, object]:
    return {
        "attempt": record.attempt,
        "started_at": iso(record.started_ms),
        "ended_at": iso(record.ended_ms),
        "worker": record.worker,
        "outcome": None if record.outcome is None else record.outcome.name.lower(),
        "error": None if record.error is None else record.error.to_dict(),
    }


#: Adds the parameters that `redrive` and `purge` share.
_selection_options = combine(
    click.argument("queue"),
    click.argument("ids", metavar="[ID|NO]...", nargs=-1),
    _filter_options,
    click.option(
        "--all", "select_all", is_flag=True, help="Select all dead letters of the queue."
    ),
    click.option("--limit", type=click.IntRange(1), help="Maximum number of dead letters."),
)


def _check_selection(
    ids: tuple[str, ...], filters: dict[str, str | None], *, select_all: bool
) -> None:
    chosen = bool(ids) or any(filters.values())
    if chosen == select_all:
        raise click.UsageError("select dead letters either with ids or filters, or with --all")


def _ids_by_group(
    letters: DeadLetterReader, queue: str, identifiers: tuple[str, ...], group: str | None
) -> dict[str | None, list[str]]:
    """Validate identifiers and return their message ids, keyed by the group filter to apply.

    A number selects the dead letter of one group, and a message id those of all groups.
    """
    if not identifiers:
        return {group: []}
    parsed = {parse_identifier(identifier) for identifier in identifiers}
    selected: dict[str | None, list[str]] = {}
    for identifier in identifiers:
        letter = _find(letters, queue, identifier, group)
        selected.setdefault(group if letter.id in parsed else letter.group, []).append(letter.id)
    return selected


@click.command()
@_selection_options
@click.option("--strict", is_flag=True, help="Exit with code 4 if a job was skipped.")
@with_global_options
def redrive(
    common: GlobalOptions,
    /,
    queue: str,
    ids: tuple[str, ...],
    limit: int | None,
    *,
    select_all: bool,
    strict: bool,
    **filters: str | None,
) -> None:
    """Requeue dead letters of QUEUE as new messages, selected by ID, NO, filter or --all.

    Each new message has a redriven-from header, and returns only to the group in which it failed.
    If that group no longer exists, or the dead letter was imported, it reaches all groups.

    Dead letters are moved in atomic batches; after an interruption, run the same command again to
    move the rest. A failed job is skipped while an unfinished call or a newer debounced one holds
    its unique key, with a warning.
    """
    _check_selection(ids, filters, select_all=select_all)
    label = f"redriving {escape_controls(queue)}"
    with (
        database.open_backend(common) as backend,
        output.Progress(label, as_json=common.json) as bar,
    ):
        letters = DeadLetters(backend, database.require_queue(backend, queue))
        total = min(limit or len(letters), len(letters)) if select_all else 0
        receipts: list[Receipt] = []
        skipped = 0
        for group, selected in _ids_by_group(letters, queue, ids, filters["group"]).items():
            found = letters.redrive(
                *selected,
                **_parse_filters({**filters, "group": group}),
                all=select_all,
                limit=limit and limit - len(receipts),
                by=_MOVED_BY,
                strict=strict,
                report_skipped=True,
                progress=lambda done, _total: bar(done, total),
            )
            receipts += [receipt for receipt in found if not receipt.duplicate]
            skipped += sum(receipt.duplicate for receipt in found)
            if len(receipts) == limit:
                break
    if skipped:
        output.note(
            f"warning: skipped {pluralize(skipped, 'job')} whose unique key is held by another "
            "call; purge the dead letters, or redrive after that call unless it is debounced",
            as_json=common.json,
        )
    data = [{"id": receipt.id, "seq": receipt.seq} for receipt in receipts]
    result = {"queue": queue, "redriven": len(receipts), "messages": data}
    text = f"{pluralize(len(receipts), 'dead letter')} redriven to {escape_controls(queue)}"
    output.print_result(result, text, as_json=common.json)


@click.command("purge")
@_selection_options
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@with_global_options
def purge(
    common: GlobalOptions,
    /,
    queue: str,
    ids: tuple[str, ...],
    limit: int | None,
    *,
    select_all: bool,
    yes: bool,
    **filters: str | None,
) -> None:
    """Permanently delete dead letters of QUEUE, selected by ID or NO, by filter or with --all."""
    _check_selection(ids, filters, select_all=select_all)
    confirm(f"Remove dead letters of {queue!r}?", yes=yes)
    with (
        database.open_backend(common) as backend,
        output.Progress(
            f"purging dead letters of {escape_controls(queue)}", as_json=common.json
        ) as bar,
    ):
        letters = DeadLetters(backend, database.require_queue(backend, queue))
        total = min(limit or len(letters), len(letters)) if select_all else 0
        has_only_group = not ids and [name for name in filters if filters[name]] == ["group"]
        removed = 0
        for group, selected in _ids_by_group(letters, queue, ids, filters["group"]).items():
            removed += letters.purge(
                *selected,
                **_parse_filters({**filters, "group": group}),
                all=select_all or has_only_group,
                limit=limit and limit - removed,
                progress=lambda done, _total: bar(done, total),
            )
            if removed == limit:
                break
    text = f"{pluralize(removed, 'dead letter')} removed"
    output.print_result({"queue": queue, "removed": removed}, text, as_json=common.json)
