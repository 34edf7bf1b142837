"""`embedq put`: put one message, or one per line or CSV row, from an argument, file or pipe."""

from __future__ import annotations

import io
import os
import stat
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import click
import msgspec

from embedq.broker.jobs.calls import job_name
from embedq.cli import database, output
from embedq.cli.export_input import is_export
from embedq.cli.formatting import pluralize
from embedq.cli.line_input import Batch, Input, Line, batched, check_encoding
from embedq.cli.options import GlobalOptions, with_global_options
from embedq.cli.put_options import (
    CSV_OPTIONS,
    check_csv_options,
    csv_options,
    message_options,
    parse_message_options,
)
from embedq.cli.spool import Spool
from embedq.cli.values import UserPath
from embedq.clock import SystemClock
from embedq.envelope.headers import counted_header_bytes
from embedq.errors import EmbedqError, InvalidOption, InvalidPayload, LimitExceeded, short_repr
from embedq.limits import LIMITS
from embedq.names import check_queue_name
from embedq.payload import BYTES, JSON, TEXT, decode
from embedq.support.textfile import iter_utf8

if TYPE_CHECKING:
    from embedq.app.options import PutOptions
    from embedq.broker.backend import Backend
    from embedq.message import Receipt

_KINDS: Final = {
    "bytes": BYTES,
    "application/octet-stream": BYTES,
    "text": TEXT,
    "text/plain": TEXT,
    "text/plain;charset=utf-8": TEXT,
    "json": JSON,
    "application/json": JSON,
}
_STDIN: Final = "-"


@click.command()
@click.argument("queue")
@click.argument("body", required=False)
@click.option(
    "--file",
    type=UserPath(exists=True, dir_okay=False, readable=True, path_type=Path),
    help="Read the body from a file.",
)
@click.option("--lines", is_flag=True, help="Put one message per input line.")
@click.option("--keep-empty", is_flag=True, help="With --lines, also put empty lines.")
@click.option("--csv", is_flag=True, help="Put one JSON object per row of a CSV or TSV file.")
@csv_options
@click.option(
    "--encoding",
    metavar="NAME",
    help="The encoding of text, JSON or CSV input, such as cp1252. Default: UTF-8 or UTF-16.",
)
@message_options
@click.option(
    "--content-type",
    metavar="TYPE",
    help=(
        "text, json, bytes, or the equivalent MIME type. Default: text, or bytes for a single "
        "body that is not UTF-8."
    ),
)
@with_global_options
def put(
    common: GlobalOptions,
    /,
    queue: str,
    body: str | None,
    file: Path | None,
    content_type: str | None,
    *,
    lines: bool,
    csv: bool,
    **options: Any,  # noqa: ANN401
) -> None:
    """Put a message into QUEUE, creating the queue and the database if needed.

    The body is BODY, the content of --file, or standard input if BODY is "-". The message id is
    printed after the commit. With --lines, each line is stored in order as it arrives, without
    its line ending. Empty lines are skipped. With --content-type bytes, the input is split at LF
    and is otherwise unchanged.

    With --csv, the column names become the keys of each message. The whole input is validated
    before the first message is stored. BODY may also be the path of the CSV file.

    \b
    Examples:
      embedq put orders "{\\"id\\": 17}" --content-type json
      embedq put orders "call back" --delay 5m --header from=web
      printf 'one\\ntwo\\n' | embedq put orders - --lines
      printf 'id;item\\n18;teapot\\n' | embedq put orders - --csv --type id=int
    """  # noqa: D301
    check_queue_name(queue)
    kind = _parse_content_type(content_type)
    put_options = parse_message_options(options)
    _check_mode(options, kind, lines=lines, csv=csv)
    if (lines or csv) and file is None and body and body != _STDIN and os.path.isfile(body):  # noqa: PTH113
        if lines:  # The name may also be the data, as in "$(ls *.txt)" with one match.
            raise InvalidOption(
                f"BODY {body!r} is the name of a file, but --lines expects the lines themselves",
                hint='use --file to read the file, or pipe the name to "-" to put it as text',
                argument="body",
            )
        file, body = Path(body), None
    if options["at"] is not None and 0 < put_options["at"] < SystemClock().time():  # type: ignore[operator]
        text = f"warning: --at {options['at']} is in the past, so delivery is not delayed"
        output.note(text, as_json=common.json)
    with ExitStack() as stack:
        stream = _open_source(body, file, stack)
        name = "the input" if file is None else str(file)
        if lines or csv:
            source = Input(stream, name, options["encoding"], binary=kind == BYTES)
            importer = _Importer(common, queue, put_options)
            if csv:
                importer.put_csv(source, {name: options[name] for name in CSV_OPTIONS})
            else:
                importer.put_lines(source, kind, keep_empty=options["keep_empty"])
            return
        data = _read(stream, name)
    if data and kind in {TEXT, JSON}:
        data = b"".join(iter_utf8([data], name, options["encoding"], keep_endings=True))
    if kind == JSON:
        _check_json(data)  # before creating the database
    kind = _default_kind(data) if kind is None else kind
    with database.open_backend(common, create=True) as backend:
        _warn_if_not_a_call(common, backend, queue, data)
        (receipt,) = _store(backend, queue, put_options, kind, [data])
    output.print_result(_json_receipt(receipt, queue), receipt.id, as_json=common.json)
    if receipt.duplicate:
        output.note("not stored again: duplicate dedup key", as_json=common.json)


def _check_mode(options: dict[str, Any], kind: int | None, *, lines: bool, csv: bool) -> None:
    """Refuse options that would have no effect or that conflict."""
    if csv and (lines or kind not in {None, JSON}):
        raise click.UsageError(
            "--csv puts JSON and cannot be used with --lines or another --content-type"
        )
    check_csv_options(options, csv=csv)
    if options["keep_empty"] and not lines:
        raise click.UsageError("--keep-empty requires --lines")
    if options["encoding"] and (kind == BYTES or (kind is None and not (lines or csv))):
        raise click.UsageError(
            "--encoding requires text: use --csv, --lines, or --content-type text or json"
        )
    check_encoding(options["encoding"])
    if (lines or csv) and options["dedup_key"] is not None:
        raise InvalidOption(
            "--dedup-key cannot be used with --lines or --csv",
            hint="put each message separately, with its own key",
            argument="dedup_key",
        )


def _parse_content_type(content_type: str | None) -> int | None:
    if content_type is None:
        return None
    known = _KINDS.get(content_type.lower().replace(" ", ""))
    if known is None:
        raise InvalidOption(
            f"unknown --content-type {content_type!r}",
            hint="use text, json or bytes, and record any other type in a --header",
            argument="content_type",
        )
    return known


def _open_source(body: str | None, file: Path | None, stack: ExitStack) -> BinaryIO:
    if file is not None:
        if body is not None:
            raise click.UsageError("BODY and --file cannot be used together")
        return stack.enter_context(file.open("rb"))
    if body is None:
        raise click.UsageError('missing body: pass BODY, --file PATH, or "-" for standard input')
    if body != _STDIN:
        return io.BytesIO(os.fsencode(body))  # the original bytes, even if they are not UTF-8
    if sys.stdin is None:
        raise click.UsageError("cannot read the body: standard input is closed")
    return sys.stdin.buffer


def _read(source: BinaryIO, name: str) -> bytes:
    # One extra byte is enough to detect an oversized body without reading all of it.
    limit = LIMITS.body_bytes
    data = source.read(limit + 1)
    if len(data) <= limit:
        return data
    size = f"more than {limit}"
    with suppress(OSError):  # an in-memory stream has no descriptor
        status = os.fstat(source.fileno())
        if stat.S_ISREG(status.st_mode):
            size = str(status.st_size)
    raise LimitExceeded(
        f"{name} is {size} bytes; the limit for a body is {limit}",
        hint="put the path of the file instead, or split it with --lines or --csv",
        limit="body_bytes",
    )


def _default_kind(body: bytes) -> int:
    try:
        body.decode()
    except UnicodeDecodeError:
        return BYTES
    return TEXT


def _check_json(body: bytes) -> None:
    try:
        decode(JSON, body)
    except InvalidPayload as error:
        hint = "fix the JSON, or use --content-type text"
        raise InvalidPayload(error.message, hint=hint) from error


def _store(
    backend: Backend, queue: str, options: PutOptions, kind: int, bodies: Sequence[bytes]
) -> Iterator[Receipt]:
    from embedq.app.options import make_draft  # noqa: PLC0415

    state = backend.declare(queue, {})
    now, window = backend.now_ms(), state.policy.dedup_window_ms
    drafts = [make_draft(kind, body, now, window, options) for body in bodies]
    if state.policy.max_length is None:
        yield from backend.put_drafts(state, drafts)
        return
    # Put one at a time so that as many as possible fit. Do not wait for space, because there may
    # be no consumer.
    for draft in drafts:
        yield from backend.put_drafts(state, [draft], 0.0)


def _warn_if_not_a_call(common: GlobalOptions, backend: Backend, queue: str, body: bytes) -> None:
    if not job_name(body) and queue in backend.admin.job_queues():
        output.note(
            f"warning: queue {queue!r} runs jobs, and its workers dead-letter messages that are "
            "not job calls; use `embedq jobs enqueue NAME`, with --csv for one call per row",
            as_json=common.json,
        )


def _json_receipt(receipt: Receipt, queue: str) -> dict[str, object]:
    return {
        "id": receipt.id,
        "seq": receipt.seq,
        "queue": queue,
        "duplicate": receipt.duplicate,
    }


class _Importer:
    """Stores many messages in batches, and reports how far it got if it fails."""

    def __init__(self, common: GlobalOptions, queue: str, options: PutOptions) -> None:
        self._common = common
        self._queue = queue
        self._options = options
        self._header_bytes = counted_header_bytes(options.get("headers"))
        self._stored = 0
        self._last_line = 0

    def put_lines(self, source: Input, kind: int | None, *, keep_empty: bool) -> None:
        """Store each line as it arrives."""
        skipped = 0

        def batches() -> Iterator[Batch]:
            nonlocal skipped
            source.check_text()
            for batch in batched(source.lines(), self._header_bytes):
                lines = batch.lines
                if not keep_empty and kind != BYTES:
                    lines = [each for each in lines if each[1].strip()]
                    skipped += len(batch.lines) - len(lines)
                if lines and not self._stored:
                    self._check_first_line(source.name, lines[0], kind)
                if kind == JSON:
                    _check_json_lines(source.name, lines)
                yield Batch(lines, batch.idle)

        self._put_batches(batches(), TEXT if kind is None else kind)
        if skipped:
            self._note(f"skipped {pluralize(skipped, 'empty line')}; see --keep-empty")

    def _check_first_line(self, name: str, line: Line, kind: int | None) -> None:
        """Point out input that is probably meant for another command or option."""
        number, text = line
        is_json = _is_json_object(text)
        if is_json and is_export(_field_names(text)):
            raise _export_error(name)
        if is_json and kind is None:
            self._note("hint: lines are put as text; use --content-type json for JSON")
        elif kind == JSON and not is_json and text.lstrip().startswith(b"["):
            raise InvalidPayload(
                f"{name}, line {number} starts a JSON array that does not end on that line; "
                "--lines expects one JSON document per line",
                hint='convert the file with `jq -c ".[]"`, or omit --lines to put one message',
                line=number,
            )

    def put_csv(self, source: Input, options: dict[str, Any]) -> None:
        """Validate all rows into a temporary file, then store them."""
        from embedq.cli.csv_input import CsvReader  # noqa: PLC0415

        reader = CsvReader(source, **options)
        if is_export(reader.columns):
            raise _export_error(source.name)
        if not options["columns"]:
            names = ", ".join(map(short_repr, reader.columns))
            self._note(f"columns: {names}; without a header row, use --columns")
        with closing(Spool()) as spool:
            try:
                with output.Progress("reading rows", as_json=self._common.json) as bar:
                    spool.extend(reader.messages(), lambda done: bar(done, 0))
            except EmbedqError as error:
                self._add_progress(error)
                raise
            for text in reader.notes():
                output.warn(text)
            self._put_batches(batched(spool, self._header_bytes), JSON, spool.count)
        if flags := reader.suggested_types():
            self._note(f"hint: values are put as strings; for numbers, use {flags}")

    def _put_batches(self, batches: Iterable[Batch], kind: int, total: int = 0) -> None:
        common = self._common
        with ExitStack() as stack, output.Progress("putting messages", as_json=common.json) as bar:
            backend: Backend | None = None
            try:
                for batch in batches:
                    bodies = [body for _, body in batch.lines]
                    if bodies:
                        if backend is None:
                            backend = stack.enter_context(
                                database.open_backend(common, create=True)
                            )
                        if not self._stored:
                            _warn_if_not_a_call(common, backend, self._queue, bodies[0])
                        receipts = _store(backend, self._queue, self._options, kind, bodies)
                        self._record(batch, receipts)
                    if batch.idle:  # release the database while waiting for input
                        stack.close()
                        backend = None
                    else:
                        bar(self._stored, total)
            except EmbedqError as error:
                self._add_progress(error)
                raise
            except (KeyboardInterrupt, SystemExit):
                self._note(
                    f"interrupted: stored the first {pluralize(self._last_line, 'line')}, "
                    "and possibly one more batch"
                )
                raise
        if not common.json:
            output.echo(f"{pluralize(self._stored, 'message')} put into {self._queue}")

    def _record(self, batch: Batch, receipts: Iterable[Receipt]) -> None:
        for (number, _), receipt in zip(batch.lines, receipts, strict=True):
            self._stored += 1
            self._last_line = number
            if self._common.json:
                output.print_json_line(_json_receipt(receipt, self._queue))

    def _add_progress(self, error: EmbedqError) -> None:
        lines = error.details["stored_lines"] = self._last_line
        done = f"stored the first {pluralize(lines, 'line')}" if lines else "nothing was stored"
        error.hint = f"{done}; {error.hint}" if error.hint else done

    def _note(self, text: str) -> None:
        output.note(text, as_json=self._common.json)


def _export_error(name: str) -> InvalidPayload:
    return InvalidPayload(
        f"{name} has the records of `embedq export`, but put expects message bodies",
        hint=(
            "use `embedq import FILE` to restore the messages; to put each whole record as a "
            "body, first remove or rename its field 'seq'"
        ),
    )


def _check_json_lines(name: str, lines: Iterable[Line]) -> None:
    for number, body in lines:
        try:
            _check_json(body)
        except InvalidPayload as error:
            text = f"{name}, line {number}: {error.message}"
            raise InvalidPayload(text, hint=error.hint, line=number) from error


def _field_names(document: bytes) -> Iterable[str]:
    try:
        return msgspec.json.decode(document, type=dict[str, msgspec.Raw])
    except (ValueError, msgspec.DecodeError, RecursionError):
        return ()


def _is_json_object(line: bytes) -> bool:
    with suppress(InvalidPayload):
        if line.lstrip().startswith((b"{", b"[")):
            _check_json(line)
            return True
    return False
