"""`embedq import`: restore the messages and dead letters that `embedq export` wrote."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import compress, groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from embedq.access.journals import EMPTY_JOURNAL
from embedq.broker.settlement.imported import Family, ImportedJob, ImportedLetter
from embedq.cli import database, output
from embedq.cli.commands.admin import delete_group_command
from embedq.cli.export_input import LINE_BYTES, ExportFile
from embedq.cli.export_records import Record, parse_record
from embedq.cli.formatting import pluralize
from embedq.cli.line_input import BATCH_BYTES, BATCH_LINES, Input
from embedq.cli.options import GlobalOptions, with_global_options
from embedq.cli.values import UserPath
from embedq.clock import SystemClock
from embedq.errors import EmbedqError, InvalidPayload, UnknownMessage
from embedq.names import check_queue_name

if TYPE_CHECKING:
    from embedq.broker.backend import Backend, QueueHandle

_CONTINUE: Final = "run the same command again to continue without duplicates"


@click.command("import")
@click.argument("file", type=UserPath(exists=True, dir_okay=False, readable=True, allow_dash=True))
@click.option("--queue", help="Import all records into this queue instead of their own.")
@click.option(
    "--include-settled", is_flag=True, help="Also import retained messages that were processed."
)
@click.option(
    "--allow-redacted", is_flag=True, help="Import records with redacted headers or journals."
)
@click.option(
    "--dedup-scope",
    metavar="NAME",
    default="",
    help="Skip only the records that were imported with this NAME, to import a file again.",
)
@click.option(
    "--encoding", metavar="NAME", help="The encoding, such as cp1252. Default: UTF-8 or UTF-16."
)
@click.option("--delimiter", metavar="CHAR", help="For CSV, the delimiter. Default: detected.")
@click.option(
    "--header-row",
    metavar="N",
    type=click.IntRange(1),
    help="For CSV, the line that has the column names.",
)
@with_global_options
def import_file(common: GlobalOptions, /, file: str, **options: Any) -> None:  # noqa: ANN401
    """Restore the messages or dead letters in FILE, which `embedq export` wrote.

    FILE is JSON Lines, CSV or SQLite, or "-" for standard input. Queues and the database are
    created if needed. Messages keep their bodies, headers, priorities, ordering keys, attempt
    limits, due times and expiry times, and get new ids. Dead letters remain dead letters.
    A started job keeps its journal, and is imported together with its unfinished children.

    The import stops at the first invalid record. Records that were imported in the last seven
    days are skipped, so the same command continues after an error or a kill.

    \b
    Examples:
      embedq export orders -o orders.csv
      embedq import orders.csv --queue orders-copy
    """  # noqa: D301
    if options["queue"] is not None:
        check_queue_name(options["queue"])
    with ExitStack() as stack:
        if file != "-":
            stream, name = stack.enter_context(Path(file).open("rb")), file
        elif sys.stdin is not None:
            stream, name = sys.stdin.buffer, "the input"  # type: ignore[assignment]
        else:
            raise click.UsageError("cannot read the records: standard input is closed")
        source = ExportFile(
            # A CSV export contains the NUL characters of a text body.
            Input(stream, name, options["encoding"], line_bytes=LINE_BYTES, allow_nul=True),
            Path(file) if file != "-" and Path(file).is_file() else None,
            {key: options[key] for key in ("delimiter", "header_row")},
        )
        counts = _Importer(common, source, options).run()
    _print_summary(common, counts)


def _print_summary(common: GlobalOptions, counts: Counter[str]) -> None:
    if common.json:
        names = ("messages", "dead_letters", "duplicates", "settled")
        output.print_json({name: counts[name] for name in names})
        return
    messages, letters = counts["messages"], counts["dead_letters"]
    parts = [pluralize(messages, "message")] if messages or not letters else []
    parts += [pluralize(letters, "dead letter")] if letters else []
    output.echo(f"{' and '.join(parts)} imported")
    for name, noun, text in (
        ("duplicates", "record", "already in the database or imported before; see --dedup-scope"),
        ("settled", "message", "already processed before the export; see --include-settled"),
    ):
        if counts[name]:
            output.note(f"skipped {pluralize(counts[name], noun)}: {text}", as_json=False)


class _Importer:
    """Stores the records of a file in order, in batches."""

    def __init__(self, common: GlobalOptions, source: ExportFile, options: dict[str, Any]) -> None:
        self._common = common
        self._source = source
        self._options = options
        self._counts: Counter[str] = Counter()
        self._job_queues: set[str] = set()
        #: The dedup keys of the stored relatives whose own records have not been read yet.
        self._relatives: dict[str | None, bool] = {}

    def run(self) -> Counter[str]:
        """Import the file and count the records by outcome."""
        common = self._common
        counts = self._counts
        bar = output.Progress("importing records", as_json=common.json)
        try:
            with ExitStack() as stack, bar:
                backend = None
                for batch, idle in self._batches():
                    if batch and backend is None:
                        backend = stack.enter_context(database.open_backend(common, create=True))
                    if backend is not None:
                        self._store(backend, batch)
                    if idle:  # release the database while waiting for input
                        stack.close()
                        backend = None
                    bar(counts.total(), self._source.estimate_total(counts.total()))
        except EmbedqError as error:
            stored = error.details["stored_records"] = counts["messages"] + counts["dead_letters"]
            done = f"stored {pluralize(stored, 'record')}; {_CONTINUE}"
            parts = (error.hint, done if counts.total() else "nothing was stored")
            error.hint = "; ".join(filter(None, parts))
            raise
        except (KeyboardInterrupt, SystemExit):
            output.note(f"interrupted: {_CONTINUE}", as_json=common.json)
            raise
        finally:
            for text in self._source.notes():
                output.warn(text)
        return counts

    def _batches(self) -> Iterator[tuple[list[Record], bool]]:
        """Yield batches, and whether the input is idle. The records before an error are kept."""
        batch: list[Record] = []
        size = 0
        try:
            for item in self._source.records():
                if item is not None:
                    record = self._parse(*item)
                    if batch and size + record.size > BATCH_BYTES:
                        yield batch, False
                        batch, size = [], 0
                    batch.append(record)
                    size += record.size
                if item is None or len(batch) >= BATCH_LINES or size >= BATCH_BYTES:
                    yield batch, item is None
                    batch, size = [], 0
        except EmbedqError:
            yield batch, False
            raise
        yield batch, False

    def _parse(self, number: int, fields: dict[str, Any]) -> Record:
        options = self._options
        now = int(SystemClock().time() * 1000)
        try:
            record = parse_record(fields, options["queue"], options["dedup_scope"], now)
            if record.redacted and not options["allow_redacted"]:
                raise InvalidPayload(  # gets the line number below
                    "the export has redacted the headers or the journal of this record",
                    hint="export it again with --no-redact, or pass --allow-redacted",
                )
        except EmbedqError as error:
            hint = error.hint or "correct or remove the record"
            raise self._source.error(number, error.message, hint) from error
        return record

    def _store(self, backend: Backend, batch: list[Record]) -> None:
        wanted = [each for each in batch if self._options["include_settled"] or not each.settled]
        self._counts["settled"] += len(batch) - len(wanted)
        # Order matters only within a queue, so each queue needs only one commit per batch.
        wanted.sort(key=lambda record: record.queue)
        for name, run in groupby(wanted, lambda record: record.queue):
            records = [each for each in run if not self._was_brought_along(each)]
            queue = self._declare(backend, name, is_job=any(each.is_job for each in records))
            new = [each for each in records if not self._is_stored(backend, queue, each)]
            self._counts["duplicates"] += len(records) - len(new)
            known = {None, *(each.name for each in queue.groups)}
            for part in _parts(queue, new):
                if any(each.journal is not None for each in part):
                    self._add_jobs(backend, part)
                else:
                    self._put(backend, queue, [each for each in part if each.letter is None])
                    self._add_letters(backend, queue, _letters(part))
            self._report_new_groups(queue.name, known, _letters(new))

    def _declare(self, backend: Backend, name: str, *, is_job: bool) -> QueueHandle:
        queue: QueueHandle = backend.declare(name, {})
        if is_job and name not in self._job_queues:
            backend.admin.job_register(name)
            self._job_queues.add(name)
        return queue

    def _was_brought_along(self, record: Record) -> bool:
        """Return whether this import has already stored and counted a record as a relative."""
        return self._relatives.pop(record.message.dedup_key, False)

    def _add_jobs(self, backend: Backend, records: list[Record]) -> None:
        members = [self._members(backend, record) for record in records]
        families = [Family(list(map(_job, new)), existing) for new, existing in members]
        for (new, _), stored in zip(members, backend.admin.import_jobs(families), strict=True):
            if not (stored[0] or self._was_brought_along(new[0])):
                self._counts["duplicates"] += 1
            for record in compress(new, stored):
                self._counts["messages" if record.letter is None else "dead_letters"] += 1
                if record is not new[0]:
                    self._relatives[record.message.dedup_key] = True

    def _members(self, backend: Backend, record: Record) -> tuple[list[Record], list[int]]:
        """Return a job with the relatives to import, and the seqs of those in their origin."""
        new, existing = [record], []
        names = dict.fromkeys(each.queue for each in record.relatives)
        queues = {name: self._declare(backend, name, is_job=True) for name in names}
        for each in record.relatives:
            if self._is_stored(backend, queues[each.queue], each):
                existing.append(backend.ids.decode(each.id))
            else:
                new.append(each)
        return new, existing

    def _add_letters(
        self, backend: Backend, queue: QueueHandle, letters: list[ImportedLetter]
    ) -> None:
        if letters:
            added = backend.admin.import_dead_letters(queue.name, letters)
            self._counts.update(dead_letters=added, duplicates=len(letters) - added)

    def _report_new_groups(
        self, queue: str, known: set[str | None], letters: list[ImportedLetter]
    ) -> None:
        for group in sorted({str(each.group) for each in letters if each.group not in known}):
            if group != "default" or len(known) > 1:
                output.note(
                    f"warning: created group {group!r} in queue {queue!r} for its dead "
                    "letters. Every message is now kept until this group has consumed it.\n"
                    f"hint: if no consumer uses it, run {delete_group_command(queue, group)}",
                    as_json=self._common.json,
                    keep="\n",
                )

    def _put(self, backend: Backend, queue: QueueHandle, records: list[Record]) -> None:
        if records:
            receipts = backend.put_drafts(queue, [record.message for record in records], 0.0)
            for each, receipt in zip(records, receipts, strict=True):
                if not receipt.duplicate:
                    self._counts["messages"] += 1
                elif not self._was_brought_along(each):
                    self._counts["duplicates"] += 1

    def _is_stored(self, backend: Backend, queue: QueueHandle, record: Record) -> bool:
        """Return whether the queue is the record's origin and still has it."""
        if self._options["dedup_scope"] or record.settled:
            return False
        try:
            seq = backend.ids.decode(record.id)
        except UnknownMessage:
            return False
        if record.letter is None:
            return any(row.seq == seq for row in backend.admin.peek(queue.name, 1, seq - 1))
        groups = backend.admin.info(queue.name).groups
        own = (group.id for group in groups if group.name == record.letter.group)
        return any(backend.admin.dead_letter(seq, group) for group in own)


def _parts(queue: QueueHandle, records: list[Record]) -> list[list[Record]]:
    """Fill a bounded queue as far as possible. Do not wait, because there may be no consumer."""
    if queue.policy.max_length is None or all(each.letter for each in records):
        return [records] if records else []
    return [[each] for each in records]


def _letters(records: list[Record]) -> list[ImportedLetter]:
    return [each.letter for each in records if each.letter is not None]


def _job(record: Record) -> ImportedJob:
    content = record.message if record.letter is None else None
    return ImportedJob(record.queue, content, record.letter, record.journal or EMPTY_JOURNAL)
