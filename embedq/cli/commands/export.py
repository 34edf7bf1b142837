"""`embedq export`: write messages, dead letters or history as JSON Lines, CSV or SQLite."""

from __future__ import annotations

import base64
import codecs
import csv
import json
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import click
import msgspec

from embedq.access.records import ATTEMPT_MASK, StoredQueue
from embedq.access.view import StoreView
from embedq.broker.backend import QueueHandle
from embedq.broker.dead_letters import period_ms
from embedq.broker.redaction.redactor import Redactor
from embedq.cli import database, output
from embedq.cli.export_input import needs_apostrophe
from embedq.cli.export_output import Item, RecordBuilder, error_fields
from embedq.cli.formatting import iso, pluralize
from embedq.cli.options import GlobalOptions, no_redact_option, with_global_options
from embedq.cli.values import UserPath, parse_period
from embedq.clock import SystemClock
from embedq.envelope.lifecycle import Outcome
from embedq.errors import InvalidOption
from embedq.message import ErrorInfo
from embedq.platform.files import open_descriptor
from embedq.platform.retry import remove_file, replace_file
from embedq.platform.shell import is_terminal
from embedq.storage.schema import APPLICATION_ID
from embedq.support.printable import escape_controls

Record = dict[str, Any]

_FORMAT_BY_SUFFIX: Final = {
    ".jsonl": "jsonl",
    ".ndjson": "jsonl",
    ".csv": "csv",
    ".db": "sqlite",
    ".sqlite": "sqlite",
    ".sqlite3": "sqlite",
}
_INTEGER_COLUMNS: Final = {
    *("seq", "number", "priority", "attempt", "attempts", "duration_ms", "max_attempts"),
    *("is_job", "settled", "redacted"),
}
_BODY_COLUMNS: Final = (
    "priority ordering_key headers content_type encoding body max_attempts is_job"
)
_ERROR_COLUMNS: Final = "error_type error_message traceback"
_OUTCOMES: Final = {each.value: each.name.lower() for each in Outcome}
_DATABASE_SUFFIXES: Final = ("", "-wal", "-shm", ".lock", ".ballast", ".fatal")
#: The position of the application id in an SQLite file header.
_APPLICATION_ID: Final = slice(68, 72)


@click.command()
@click.argument("queues", metavar="[QUEUE]...", nargs=-1)
@click.option("--dead", is_flag=True, help="Export dead letters.")
@click.option("--history", is_flag=True, help="Export one row per finished delivery.")
@click.option(
    "-o",
    "--output",
    "target",
    type=UserPath(dir_okay=False, readable=False, allow_dash=True),
    default="-",
    help="The output file. Default: standard output.",
)
@click.option(
    "--format",
    "file_format",
    type=click.Choice(["jsonl", "csv", "sqlite"], case_sensitive=False),
    help="Default: from the extension of --output, or jsonl for standard output.",
)
@click.option(
    "--since",
    metavar="TIME",
    help="Only rows put, dead-lettered or finished since: 2027-01-31, 22:00, or 2h (an age).",
)
@click.option("--until", metavar="TIME", help="Like --since, but before then.")
@click.option("--overwrite", is_flag=True, help="Replace the output file if it exists.")
@no_redact_option
@with_global_options
def export(
    common: GlobalOptions,
    queues: tuple[str, ...],
    *,
    dead: bool,
    history: bool,
    target: str,
    file_format: str | None,
    since: str | None,
    until: str | None,
    overwrite: bool,
) -> None:
    """Export the stored messages of each QUEUE, or of all queues, without consuming them.

    This is read-only and can run while the database is in use. The output file appears only when
    it is complete. In CSV, text that a spreadsheet would run as a formula gets a leading
    apostrophe. An SQLite file has one table: messages, dead_letters or history. `embedq import`
    restores messages and dead letters, and started jobs with their journals.

    \b
    Examples:
      embedq export orders
      embedq export orders --dead --since 1w -o failures.csv
      embedq export --history -o history.sqlite
    """  # noqa: D301
    if dead and history:
        raise click.UsageError("--dead and --history cannot be used together")
    dataset = _DEAD_LETTERS if dead else _HISTORY if history else _MESSAGES
    path = None if target == "-" else Path(target)
    file_format = _choose_format(file_format, path)
    start, end = period_ms(**parse_period(since, until), now_ms=round(SystemClock().time() * 1000))
    period = _Period(start or 0, end)
    view = database.open_readonly(common)
    selected = [database.find_queue(view, name) for name in dict.fromkeys(queues or view.queues())]
    if history and (names := [repr(q.name) for q in selected if q.policy.retain_ms is None]):
        output.note(
            f"note: retain is not set for {', '.join(names)}, so settled messages have no history",
            as_json=common.json,
        )
    redact = database.export_redactor(common, view)
    on_terminal = path is None and is_terminal(sys.stdout)
    count = 0

    def records(bar: output.Progress) -> Iterator[Record]:
        nonlocal count
        for queue in selected:
            for record in dataset.read(view, queue, period, redact):
                yield record
                count += 1
                bar(count, 0)

    with output.Progress("exporting rows", as_json=common.json or on_terminal) as bar:
        if path is None:
            write = _write_escaped if on_terminal else output.write_bytes
            _write_text(write, file_format, dataset, records(bar))
            return
        _check_target(path, view, overwrite=overwrite)
        with _atomic_file(path) as temporary:
            _write_file(temporary, file_format, dataset, records(bar))
    result = {"path": target, "format": file_format, "rows": count}
    text = f"{pluralize(count, dataset.noun)} exported to {escape_controls(target)}"
    output.print_result(result, text, as_json=common.json)


def _choose_format(given: str | None, path: Path | None) -> str:
    if path is None:
        if given == "sqlite":
            raise click.UsageError("--format sqlite requires --output FILE")
        return given or "jsonl"
    if found := given or _FORMAT_BY_SUFFIX.get(path.suffix.lower()):
        return found
    raise InvalidOption(
        f"cannot determine the format from the file name {path.name!r}",
        hint="use the extension .jsonl, .csv or .sqlite, or pass --format",
        argument="format",
    )


# Datasets


class _Period(NamedTuple):
    since_ms: int
    until_ms: int | None

    def includes(self, time_ms: int) -> bool:
        return self.since_ms <= time_ms and (self.until_ms is None or time_ms < self.until_ms)


class _Dataset(NamedTuple):
    table: str
    noun: str
    columns: list[str]
    read: Callable[[StoreView, StoredQueue | QueueHandle, _Period, Redactor], Iterator[Record]]


def _messages(
    view: StoreView, queue: StoredQueue | QueueHandle, period: _Period, redact: Redactor
) -> Iterator[Record]:
    return RecordBuilder(view, queue, redact).build(_message_rows(view, queue, period))


def _message_rows(
    view: StoreView, queue: StoredQueue | QueueHandle, period: _Period
) -> Iterator[Item]:
    offset_groups = [g.id for g in view.queue(queue.name).groups if g.hold_ms is not None]
    settled: dict[int, bool] = {}
    for message in view.iter_messages(queue.id):
        if not period.includes(message.put_at):
            continue
        if message.seq not in settled:
            settled = view.settled_from(queue.id, message.seq, offset_groups)
        yield message, settled.get(message.seq, False)


def _dead_letters(
    view: StoreView, queue: StoredQueue | QueueHandle, period: _Period, redact: Redactor
) -> Iterator[Record]:
    rows = (row for row in view.iter_dead_letters(queue.id) if period.includes(row.died))
    return RecordBuilder(view, queue, redact).build((row, False) for row in rows)


def _history(
    view: StoreView, queue: StoredQueue | QueueHandle, period: _Period, redact: Redactor
) -> Iterator[Record]:
    for row in view.iter_history(queue.id):
        if period.includes(row.ended):
            body = view.call_body(queue.id, row.seq) if row.error and redact else None
            hide = redact.for_body(body)
            yield {
                "id": view.ids.encode(row.seq),
                "seq": row.seq,
                "queue": queue.name,
                "group": row.group,
                "attempt": row.attempt & ATTEMPT_MASK,
                "outcome": _OUTCOMES.get(row.outcome),
                "put_at": iso(row.put_at),
                "started_at": iso(row.started),
                "ended_at": iso(row.ended),
                "duration_ms": row.ended - row.started,
                "worker": row.worker,
                **error_fields(ErrorInfo.decode(row.error) if row.error else None, hide),
            }


_MESSAGES: Final = _Dataset(
    "messages",
    "message",
    f"id seq queue put_at available_at expires_at {_BODY_COLUMNS} settled redacted "
    "journal".split(),
    _messages,
)
_DEAD_LETTERS: Final = _Dataset(
    "dead_letters",
    "dead letter",
    "id seq number queue group reason detail put_at died_at moved_by attempts "
    f"{_ERROR_COLUMNS} {_BODY_COLUMNS} redacted journal".split(),
    _dead_letters,
)
_HISTORY: Final = _Dataset(
    "history",
    "history row",
    "id seq queue group attempt outcome put_at started_at ended_at duration_ms worker "
    f"{_ERROR_COLUMNS}".split(),
    _history,
)


# Output


def _check_target(path: Path, view: StoreView, *, overwrite: bool) -> None:
    hint = "choose another --output"
    if os.path.realpath(path) in {view.store.path + suffix for suffix in _DATABASE_SUFFIXES}:
        problem = "belongs to the database"
    elif not path.exists():
        return
    elif not path.is_file():
        problem, hint = "is not a regular file", "omit --output and redirect standard output"
    elif _is_embedq_database(path):
        problem = "is an embedq database"
    elif overwrite:
        return
    else:
        problem, hint = "already exists", "pass --overwrite to replace it"
    raise InvalidOption(f"{path} {problem}", hint=hint, argument="output")


def _is_embedq_database(path: Path) -> bool:
    with path.open("rb") as file:
        header = file.read(_APPLICATION_ID.stop)
    return (
        header.startswith(b"SQLite") and int.from_bytes(header[_APPLICATION_ID]) == APPLICATION_ID
    )


@contextmanager
def _atomic_file(path: Path) -> Iterator[Path]:
    """Yield a private temporary file that replaces `path` if the block succeeds."""
    real = path.resolve()
    temporary = real.with_name(f"{real.name}.{os.urandom(4).hex()}.partial")
    try:
        descriptor = open_descriptor(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    except OSError as error:
        raise type(error)(f"cannot create {path}: {error.strerror}") from error
    try:
        try:
            yield temporary
            os.fsync(descriptor)
        finally:
            os.close(descriptor)  # Windows cannot rename an open file
        replace_file(temporary, real)
    finally:
        remove_file(temporary, missing_ok=True)


def _write_file(
    path: Path, file_format: str, dataset: _Dataset, records: Iterable[Record]
) -> None:
    if file_format == "sqlite":
        from embedq.storage.tables import write_table  # noqa: PLC0415  # slow to import

        # SQLite stores a binary body as a BLOB, so it needs no encoding column.
        names = [name for name in dataset.columns if name != "encoding"]
        columns = {name: int if name in _INTEGER_COLUMNS else str for name in names}
        write_table(path, dataset.table, columns, (_table_row(each, names) for each in records))
        return
    with path.open("wb") as file:
        if file_format == "csv":
            file.write(codecs.BOM_UTF8)  # without it, Excel assumes a legacy encoding
        _write_text(file.write, file_format, dataset, records)


def _table_row(record: Record, names: list[str]) -> list[object]:
    if record.get("encoding") == "base64":
        record["body"] = base64.b64decode(record["body"])
    return [record[name] for name in names]


def _write_text(
    write: Callable[[bytes], object],
    file_format: str,
    dataset: _Dataset,
    records: Iterable[Record],
) -> None:
    if file_format == "jsonl":
        for record in records:
            write(json.dumps(record).encode() + b"\n")
        return
    stream = SimpleNamespace(write=lambda text: write(text.encode()))
    writer = csv.writer(stream, quoting=csv.QUOTE_NONNUMERIC)
    writer.writerow(dataset.columns)
    writer.writerows([_csv_cell(record[name]) for name in dataset.columns] for record in records)


def _csv_cell(value: object) -> object:
    if isinstance(value, str):
        return f"'{value}" if needs_apostrophe(value) else value
    return msgspec.json.encode(value).decode() if isinstance(value, dict | bool) else value


def _write_escaped(line: bytes) -> None:
    output.echo(escape_controls(line.decode().rstrip("\r\n")))
