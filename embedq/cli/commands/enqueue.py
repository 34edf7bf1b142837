"""`embedq jobs enqueue`: enqueue one call, or one call per CSV row."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
import msgspec
from msgspec.structs import replace

from embedq.app.named_calls import NamedProducer, call_options
from embedq.cli import database, output
from embedq.cli.csv_input import CsvReader
from embedq.cli.formatting import pluralize
from embedq.cli.line_input import Input, Line, too_long
from embedq.cli.options import GlobalOptions, no_redact_option, with_global_options
from embedq.cli.put_options import (
    CSV_OPTIONS,
    check_csv_options,
    csv_options,
    message_options,
    parse_message_options,
)
from embedq.cli.spool import Spool
from embedq.cli.values import UserPath
from embedq.envelope.headers import counted_header_bytes
from embedq.errors import EmbedqError, InvalidOption, InvalidPayload, short_repr
from embedq.jobs.encoding.codec import Call, parse_call
from embedq.limits import LIMITS
from embedq.names import check_key, check_queue_name
from embedq.platform.shell import quote

if TYPE_CHECKING:
    from embedq.message import Receipt

QUEUE_HELP: Final = "The job's queue. Default: found from workers, stored calls and schedules."
_KEYWORD: Final = re.compile(r"([^\W\d]\w*)=(.*)", re.DOTALL)
_parse_row = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


@click.command()
@click.argument("name")
@click.argument("arguments", nargs=-1)
@click.option("--queue", help=QUEUE_HELP)
@click.option(
    "--csv",
    metavar="FILE",
    type=UserPath(exists=True, dir_okay=False, readable=True, allow_dash=True),
    help='Enqueue one call per row of a CSV or TSV file, or of standard input with "-".',
)
@csv_options
@click.option(
    "--encoding",
    metavar="NAME",
    help="With --csv, the encoding, such as cp1252. Default: UTF-8 or UTF-16.",
)
@click.option(
    "--unique-key", metavar="KEY", help="Skip the call if one with this key is waiting or running."
)
@click.option("--limit-key", metavar="KEY", help="The key for the job's per-key limits.")
@click.option("--wait", is_flag=True, help="Wait for the result, like `embedq jobs watch ID`.")
@message_options
@no_redact_option
@with_global_options
def enqueue(
    common: GlobalOptions,
    /,
    name: str,
    arguments: Sequence[str],
    queue: str | None,
    csv: str | None,
    *,
    wait: bool,
    **options: Any,  # noqa: ANN401
) -> None:
    """Enqueue a call of the job NAME and print its id.

    Each argument is a JSON value, or PARAMETER=JSON for a keyword argument. With --csv, the
    columns of each row are further keyword arguments, and all rows are validated before the
    first call is stored.

    The job's code is not imported. A worker checks the arguments when it receives the call.
    Without --limit-key, a worker computes the key.

    \b
    Examples:
      embedq jobs enqueue shop.send "\\"ann@example.org\\"" copies=2 --queue mail
      printf 'id\\n17\\n' | embedq jobs enqueue shop.ship --queue ship --csv - --type id=int
    """  # noqa: D301
    check_key(name, "job name")
    if queue is not None:
        check_queue_name(queue)
    check_csv_options(options, csv=csv is not None)
    if wait and csv is not None:
        raise click.UsageError("--wait follows a single call; use only one of --wait and --csv")
    call = _parse_arguments(name, arguments)
    producer = _Producer(common, name, queue, _put_options(name, options, csv=csv is not None))
    if csv is not None:
        _enqueue_rows(common, producer, call, csv, options)
        return
    [receipt] = producer.store([[msgspec.json.encode(call)]])
    if wait:
        output.note(f"waiting for job {receipt.id}", as_json=common.json)
    else:
        output.print_result(producer.describe(receipt), receipt.id, as_json=common.json)
    if receipt.duplicate:
        output.note("not stored again: an earlier call has this key", as_json=common.json)
    if wait:
        from embedq.cli.commands.job_watch import wait_and_print  # noqa: PLC0415  # lazy import

        wait_and_print(common, receipt.id)


def _parse_arguments(name: str, arguments: Sequence[str]) -> Call:
    call = Call(name, [], {}, typed=True)
    for argument in arguments:
        keyword = _KEYWORD.fullmatch(argument)
        text = os.fsencode(keyword[2] if keyword else argument).strip()
        try:
            msgspec.json.decode(text)
        except (ValueError, RecursionError) as error:
            raise InvalidPayload(
                f"argument {short_repr(argument)} is not a JSON value or PARAMETER=JSON: {error}",
                hint="put a string in double quotes, such as "
                + " or ".join(map(quote, ['"ann"', 'user="ann"'])),
            ) from None
        if keyword is None:
            call.args.append(msgspec.Raw(text))
        elif keyword[1] in call.kwargs:
            raise click.UsageError(f"argument {keyword[1]} is given twice")
        else:
            call.kwargs[keyword[1]] = msgspec.Raw(text)
    return call


def _put_options(name: str, options: dict[str, Any], *, csv: bool) -> dict[str, Any]:
    keys = [key for key in ("unique_key", "dedup_key") if options[key] is not None]
    if len(keys) + csv > 1:
        raise click.UsageError("use only one of --unique-key, --dedup-key and --csv")
    if options["encoding"] and not csv:
        raise click.UsageError("--encoding requires --csv")
    given = {key: options[key] for key in ("unique_key", "limit_key")}
    return call_options(name, {**parse_message_options(options), **given})


class _Producer:
    """Stores the calls of one job."""

    def __init__(self, common: GlobalOptions, name: str, queue: str | None, options: Any) -> None:  # noqa: ANN401
        self._common = common
        self._options = options
        self.name = name
        self.queue = queue
        self.header_bytes = counted_header_bytes(options["headers"])

    def store(self, batches: Iterable[list[bytes]]) -> Iterator[Receipt]:
        """Commit each batch."""
        with database.open_backend(self._common, create=self.queue is not None) as backend:
            producer = NamedProducer(backend, self.name, self.queue)
            self.queue = producer.queue.name
            for bodies in batches:
                yield from producer.put(bodies, self._options)

    def describe(self, receipt: Receipt) -> dict[str, object]:
        """Return the --json output for a call."""
        return {
            "id": receipt.id,
            "name": self.name,
            "queue": self.queue,
            "duplicate": receipt.duplicate,
        }


def _enqueue_rows(
    common: GlobalOptions, producer: _Producer, call: Call, path: str, options: dict[str, Any]
) -> None:
    stored = 0
    with ExitStack() as stack:
        if path != "-":
            source = Input(stack.enter_context(Path(path).open("rb")), path, options["encoding"])
        elif sys.stdin is not None:
            source = Input(sys.stdin.buffer, "the input", options["encoding"])
        else:
            raise click.UsageError("cannot read the rows: standard input is closed")
        reader = CsvReader(source, **{name: options[name] for name in CSV_OPTIONS})
        spool = stack.enter_context(closing(Spool()))
        bar = stack.enter_context(output.Progress("enqueueing calls", as_json=common.json))
        try:
            spool.extend(_calls(call, reader, source.name), lambda _: bar(0, 0))
            for _, body in islice(spool, 1):
                names = ", ".join(map(short_repr, parse_call(body).kwargs))
                text = f"keyword arguments: {names}; without a header row, use --columns"
                output.note(text, as_json=common.json)
            _print_notes(reader)
            for receipt in producer.store(_batches(spool, producer.header_bytes)):
                stored += 1
                bar(stored, spool.count)
                if common.json:
                    output.print_json_line(producer.describe(receipt))
        except EmbedqError as error:
            error.details["stored_rows"] = stored
            done = (
                f"stored the first {pluralize(stored, 'row')}" if stored else "nothing was stored"
            )
            error.hint = f"{done}; {error.hint}" if error.hint else done
            raise
        except KeyboardInterrupt:
            text = f"stored the first {pluralize(stored, 'row')}, and possibly one more batch"
            output.note(f"interrupted: {text}", as_json=common.json)
            raise
    if not common.json:
        output.echo(f"{pluralize(stored, 'call')} of {producer.name} enqueued")
    if flags := reader.suggested_types():
        text = f"hint: values are passed as strings; for numbers, use {flags}"
        output.note(text, as_json=common.json)


def _print_notes(reader: CsvReader) -> None:
    for text in reader.notes():
        output.warn(text)


def _calls(call: Call, reader: CsvReader, source: str) -> Iterator[Line]:
    for number, data in reader.messages():
        row = _parse_row(data)
        if repeated := row.keys() & call.kwargs.keys():
            raise InvalidOption(
                f"{min(repeated)!r} is both an argument and a column of {source}",
                hint="remove the argument or the column",
                argument="arguments",
            )
        body = msgspec.json.encode(replace(call, kwargs={**call.kwargs, **row}))
        if len(body) > LIMITS.body_bytes:
            raise too_long(source, number)
        yield number, body


def _batches(rows: Iterable[Line], header_bytes: int) -> Iterator[list[bytes]]:
    """Group bodies into the largest batches that one commit accepts."""
    batch: list[bytes] = []
    size = 0
    for _, body in rows:
        added = len(body) + header_bytes
        if len(batch) == LIMITS.batch_messages or size + added > LIMITS.batch_bytes:
            yield batch
            batch, size = [], 0
        batch.append(body)
        size += added
    if batch:
        yield batch
