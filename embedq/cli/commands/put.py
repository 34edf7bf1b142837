"""`embedq put`: put one message, or one per line, from an argument, a file or standard input."""

from __future__ import annotations

import os
import re
import select
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from datetime import datetime
from io import UnsupportedOperation
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, NamedTuple

import click

from embedq.cli import database, output
from embedq.cli.formatting import pluralize
from embedq.cli.options import GlobalOptions, global_options, parse_seconds, pass_global_options
from embedq.clock import SystemClock
from embedq.errors import EmbedqError, InvalidOption, InvalidPayload, LimitExceeded
from embedq.limits import LIMITS
from embedq.names import check_queue_name

if TYPE_CHECKING:
    from embedq.app.options import PutOptions
    from embedq.broker.backend import Backend
    from embedq.message import Receipt

_BYTES, _TEXT, _JSON = range(3)
_KINDS: Final = {
    "bytes": _BYTES,
    "application/octet-stream": _BYTES,
    "text": _TEXT,
    "text/plain": _TEXT,
    "text/plain;charset=utf-8": _TEXT,
    "json": _JSON,
    "application/json": _JSON,
}
_NUMBER: Final = re.compile(r"[0-9]{1,12}(\.[0-9]{1,9})?", re.ASCII)
_ENDLESS: Final = "endless"
_STDIN: Final = "-"

#: The maximum number of lines and bytes per batch.
BATCH_LINES: Final = 1000
BATCH_BYTES: Final = 1 << 20

_READ_BYTES: Final = 1 << 16
#: Input counts as idle if nothing arrives for this long.
_IDLE_S: Final = 0.05


@click.command()
@click.argument("queue")
@click.argument("body", required=False)
@click.option(
    "--file",
    type=click.Path(exists=True, dir_okay=False, readable=True, path_type=Path),
    help="Read the body from a file.",
)
@click.option("--lines", is_flag=True, help="Put one message per input line.")
@click.option(
    "--delay", metavar="DURATION", help="Delay delivery, for example by 30s, 5m or 1h30m."
)
@click.option(
    "--at",
    metavar="TIME",
    help=(
        "Earliest delivery time: ISO 8601 such as 2027-01-31T08:00 (local time unless a zone "
        "is given), or a Unix timestamp."
    ),
)
@click.option(
    "--ttl", metavar="DURATION", help="Dead-letter the message if it is not delivered in time."
)
@click.option(
    "--priority",
    type=click.IntRange(0, LIMITS.priority_max),
    default=0,
    help="Higher priorities are delivered first.",
)
@click.option(
    "--dedup-key",
    metavar="KEY",
    help="Skip the put if this key was used within the dedup window (default: 10 minutes).",
)
@click.option(
    "--ordering-key",
    metavar="KEY",
    help="Deliver messages with the same key one at a time, in order.",
)
@click.option(
    "--header", "headers", metavar="NAME=VALUE", multiple=True, help="Add a header. Repeatable."
)
@click.option(
    "--max-attempts",
    metavar="N",
    help="Attempt limit: 1 to 255, or 'endless'. Default: the queue's limit.",
)
@click.option(
    "--content-type",
    metavar="TYPE",
    help=(
        "text, json, bytes, or the equivalent MIME type. Default: text for UTF-8, otherwise bytes."
    ),
)
@global_options
@pass_global_options
def put(
    common: GlobalOptions,
    /,
    queue: str,
    body: str | None,
    file: Path | None,
    content_type: str | None,
    *,
    lines: bool,
    **options: Any,  # noqa: ANN401
) -> None:
    """Put a message into QUEUE, creating the queue and the database if needed.

    The body is BODY, the content of --file, or standard input if BODY is "-". The message id is
    printed after the commit. With --lines, each line is stored in order as it arrives, without
    its newline.

    \b
    Examples:
      embedq put orders '{"id": 17}' --content-type json
      embedq put orders "call back" --delay 5m --header from=web
      printf 'one\\ntwo\\n' | embedq put orders - --lines
    """  # noqa: D301
    check_queue_name(queue)
    kind = _parse_content_type(content_type)
    put_options = _parse_options(options)
    if lines and "dedup_key" in put_options:
        raise InvalidOption(
            "--dedup-key cannot be used with --lines",
            hint="put each line separately, with its own key",
            argument="dedup_key",
        )
    with ExitStack() as stack:
        source = _open_source(body, file, stack)
        if lines:
            _put_lines(common, queue, kind, put_options, source)
            return
        data = source if isinstance(source, bytes) else _read(source)
    bodies = [(_detect_kind(data, kind), data)]  # validate before creating the database
    with database.open_backend(common, create=True) as backend:
        (receipt,) = _store(backend, queue, put_options, bodies)
    if common.json:
        output.print_json(_json_receipt(receipt, queue))
    else:
        output.echo(receipt.id)
        if receipt.duplicate:
            output.note("not stored again: duplicate dedup key", as_json=False)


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


def _parse_options(options: dict[str, Any]) -> PutOptions:
    put_options: dict[str, Any] = {"priority": options["priority"]}
    for name in ("delay", "ttl"):
        if options[name] is not None:
            put_options[name] = parse_seconds(options[name], f"--{name}")
    if options["at"] is not None:
        put_options["at"] = _parse_time(options["at"])
    for name in ("dedup_key", "ordering_key"):
        if options[name] is not None:
            put_options[name] = options[name]
    if options["headers"]:
        put_options["headers"] = _parse_headers(options["headers"])
    attempts = options["max_attempts"]
    if attempts is not None:
        put_options["max_attempts"] = None if attempts == _ENDLESS else _parse_attempts(attempts)
    return put_options  # type: ignore[return-value]


def _parse_attempts(text: str) -> int:
    with suppress(ValueError):
        attempts = int(text)
        if 1 <= attempts <= LIMITS.attempts_max:
            return attempts
    raise InvalidOption(
        f"--max-attempts must be an integer from 1 to {LIMITS.attempts_max}, got {text!r}",
        hint=f"use '{_ENDLESS}' for unlimited attempts",
        argument="max_attempts",
    )


def _parse_time(text: str) -> float:
    at: float | None
    try:
        at = (
            float(text)
            if _NUMBER.fullmatch(text)
            else datetime.fromisoformat(text).astimezone().timestamp()
        )
    except (ValueError, OverflowError):
        at = None
    if at is None or at - SystemClock().time() > LIMITS.delay_max_s:
        problem = "not a valid time" if at is None else "more than a year in the future"
        raise InvalidOption(
            f"--at {text!r} is {problem}",
            hint="use 2027-01-31T08:00, 2027-01-31T08:00Z or a Unix timestamp",
            argument="at",
        )
    return at


def _parse_headers(pairs: Sequence[str]) -> dict[str, str]:
    headers: dict[str, str] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or name in headers:
            problem = "repeats a header name" if equals else "has no '='"
            raise InvalidOption(
                f"--header {pair!r} {problem}",
                hint="use --header NAME=VALUE, once per name",
                argument="header",
            )
        headers[name] = value
    return headers


def _open_source(body: str | None, file: Path | None, stack: ExitStack) -> bytes | BinaryIO:
    if file is not None:
        if body is not None:
            raise click.UsageError("BODY and --file cannot be used together")
        return stack.enter_context(file.open("rb"))
    if body is None:
        raise click.UsageError('missing body: pass BODY, --file PATH, or "-" for standard input')
    if body != _STDIN:
        return os.fsencode(body)  # restores the original bytes, even if they are not UTF-8
    if sys.stdin is None:
        raise click.UsageError("cannot read the body: standard input is closed")
    return sys.stdin.buffer


def _read(source: BinaryIO) -> bytes:
    # One extra byte is enough to detect an oversized body without reading all of it.
    return source.read(LIMITS.body_bytes + 1)


def _detect_kind(body: bytes, kind: int | None) -> int:
    from embedq.payload import decode  # noqa: PLC0415

    if kind == _BYTES:
        return kind
    try:
        body.decode()
    except UnicodeDecodeError as error:
        if kind is None:
            return _BYTES
        raise InvalidPayload(
            f"the body is not UTF-8: {error.reason} at byte {error.start}",
            hint="use --content-type bytes",
        ) from None
    if kind == _JSON:
        try:
            decode(_JSON, body)
        except InvalidPayload as error:
            raise InvalidPayload(
                error.message, hint="fix the JSON, or use --content-type text"
            ) from error
    return _TEXT if kind is None else kind


def _store(
    backend: Backend, queue: str, options: PutOptions, bodies: Sequence[tuple[int, bytes]]
) -> list[Receipt]:
    from embedq.app.options import make_draft  # noqa: PLC0415

    state = backend.declare(queue, {})
    now, window = backend.now_ms(), state.policy.dedup_window_ms
    drafts = [make_draft(kind, body, now, window, options) for kind, body in bodies]
    if state.policy.max_length is None:
        return backend.put_drafts(state, drafts)
    # Put one at a time so that as many as possible fit. Do not wait for space, because there may
    # be no consumer.
    return [backend.put_drafts(state, [draft], 0.0)[0] for draft in drafts]


def _json_receipt(receipt: Receipt, queue: str) -> dict[str, object]:
    return {
        "id": receipt.id,
        "seq": receipt.seq,
        "queue": queue,
        "duplicate": receipt.duplicate,
    }


def _put_lines(
    common: GlobalOptions,
    queue: str,
    kind: int | None,
    options: PutOptions,
    source: bytes | BinaryIO,
) -> None:
    stored = 0
    with ExitStack() as stack:
        backend: Backend | None = None
        try:
            for batch in line_batches(source):
                if backend is None:
                    backend = stack.enter_context(database.open_backend(common, create=True))
                receipts = _store_batch(backend, queue, kind, options, batch)
                stored += len(receipts)
                if common.json:
                    for receipt in receipts:
                        output.print_json_line(_json_receipt(receipt, queue))
                    output.flush()
                if batch.idle:  # release the database while waiting for input
                    stack.close()
                    backend = None
        except EmbedqError as error:
            _add_progress(error, stored)
            raise
    if not common.json:
        output.echo(f"{pluralize(stored, 'message')} put into {queue}")


def _store_batch(
    backend: Backend, queue: str, kind: int | None, options: PutOptions, batch: LineBatch
) -> list[Receipt]:
    for number, body in enumerate(batch.lines, batch.first):
        if len(body) > LIMITS.body_bytes:
            raise LimitExceeded(
                f"line {number} is longer than body_bytes={LIMITS.body_bytes}", limit="body_bytes"
            )
    return _store(
        backend, queue, options, [(_detect_kind(body, kind), body) for body in batch.lines]
    )


def _add_progress(error: EmbedqError, stored: int) -> None:
    error.details["stored_lines"] = stored
    done = f"stored the first {pluralize(stored, 'line')}" if stored else "nothing was stored"
    error.hint = f"{done}; {error.hint}" if error.hint else done


class LineBatch(NamedTuple):
    """Consecutive input lines without their newlines.

    `first` is the 1-based number of the first line. `idle` means that no more input is available.
    """

    first: int
    lines: list[bytes]
    idle: bool


def line_batches(source: bytes | BinaryIO) -> Iterator[LineBatch]:
    """Split the input into batches of lines. Raises LimitExceeded for an oversized line."""
    if isinstance(source, bytes):
        read, ready = _bytes_reader(source)
    else:
        read, ready = _stream_reader(source)
    first = 1
    lines: list[bytes] = []
    rest = b""
    size = 0
    while chunk := read():
        *whole, rest = (rest + chunk).split(b"\n") if b"\n" in chunk else [rest + chunk]
        for line in whole:
            lines.append(line)
            size += len(line)
            if len(lines) >= BATCH_LINES or size >= BATCH_BYTES:
                yield LineBatch(first, lines, idle=False)
                first, lines, size = first + len(lines), [], 0
        if len(rest) > LIMITS.body_bytes:
            raise LimitExceeded(
                f"line {first + len(lines)} is longer than body_bytes={LIMITS.body_bytes}",
                limit="body_bytes",
            )
        if lines and not ready():
            yield LineBatch(first, lines, idle=True)
            first, lines, size = first + len(lines), [], 0
    if rest:
        lines.append(rest)
    if lines:
        yield LineBatch(first, lines, idle=True)


def _bytes_reader(data: bytes) -> tuple[Callable[[], bytes], Callable[[], bool]]:
    left = [data]
    return lambda: left.pop() if left else b"", lambda: True


def _stream_reader(stream: BinaryIO) -> tuple[Callable[[], bytes], Callable[[], bool]]:
    try:
        descriptor = stream.fileno()
    except (UnsupportedOperation, OSError):  # an in-memory stream never blocks
        return lambda: stream.read(_READ_BYTES), lambda: True

    poller = select.poll()  # select() fails for descriptors above 1023
    poller.register(descriptor, select.POLLIN)

    def ready() -> bool:
        # macOS reports POLLNVAL for terminals, which must count as "no input yet".
        return any(not flags & select.POLLNVAL for _, flags in poller.poll(_IDLE_S * 1000))

    # Bypass the stream's buffer, because a buffered read waits until the buffer is full.
    return lambda: os.read(descriptor, _READ_BYTES), ready
