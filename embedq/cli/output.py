"""Terminal input and output: results, errors, log warnings, progress bars and confirmation."""

from __future__ import annotations

import base64
import errno
import json
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import UnsupportedOperation
from typing import Final, Self, TextIO

import click

from embedq.cli.passwords import mask_passwords
from embedq.clock import Clock, SystemClock
from embedq.errors import EmbedqError
from embedq.platform.shell import is_closed_pipe, is_terminal
from embedq.support.printable import escape_controls, log_text
from embedq.telemetry.log_routing import TextHandler, is_printed

_BAR_WIDTH: Final = 30
_REDRAW_S: Final = 0.1


class OutputFailed(Exception):
    """Standard output cannot be written."""


class PipeClosed(Exception):
    """The reader closed standard output. Not an OSError, which click would turn into exit 1."""


@contextmanager
def _writing() -> Iterator[None]:
    try:
        if sys.stdout is None:  # closed by the parent process
            raise OSError(errno.EBADF, "it is closed")  # noqa: TRY301
        yield
    except OSError as error:
        if is_closed_pipe(error):
            raise PipeClosed from error
        text = f"cannot write to standard output: {error.strerror or error}"
        raise OutputFailed(text) from error


def echo(text: str) -> None:
    """Print text. The caller must have escaped control characters."""
    with _writing():
        click.echo(text)


def print_json(value: object) -> None:
    """Print one JSON document."""
    echo(_json(value, indent=2))


def print_result(data: object, text: str, *, as_json: bool) -> None:
    """Print `data` with --json, and `text` otherwise."""
    echo(_json(data, indent=2) if as_json else text)


def print_json_line(value: object) -> None:
    """Print one JSON document on one line."""
    echo(_json(value))


def write_bytes(data: bytes) -> None:
    """Write bytes unchanged."""
    with _writing():
        sys.stdout.buffer.write(data)


def flush() -> None:
    """Flush standard output."""
    with _writing():
        sys.stdout.flush()


def _json(value: object, indent: int | None = None) -> str:
    # ASCII output is independent of the terminal and its encoding.
    return json.dumps(value, indent=indent, ensure_ascii=True)


def json_body(body: bytes) -> dict[str, str]:
    """Return the JSON fields `body` and `encoding`. A body that is not UTF-8 uses base64."""
    try:
        return {"encoding": "utf-8", "body": body.decode()}
    except UnicodeDecodeError:
        return {"encoding": "base64", "body": base64.b64encode(body).decode()}


def note(text: str, *, as_json: bool, keep: str = "") -> None:
    """Print an informational message to standard error, except with --json."""
    if not as_json:
        with suppress(OSError):
            click.echo(escape_controls(text, keep=keep), err=True)


def warn(text: str) -> None:
    """Print a message about skipped or uncertain input to standard error, even with --json."""
    note(text, as_json=False)


def print_error(
    code: str, message: str, hint: str | None, details: dict[str, object], *, as_json: bool
) -> None:
    """Print an error on standard error, without the passwords of URLs that it quotes."""
    message, hint = mask_passwords(message), hint and mask_passwords(hint)
    details = {n: mask_passwords(v) if isinstance(v, str) else v for n, v in details.items()}
    if as_json:
        data: dict[str, object] = {"code": code, "message": message, "hint": hint}
        if kept := {n: v for n, v in details.items() if isinstance(v, str | int | float | None)}:
            data["details"] = kept
        text = _json({"error": data})
    else:
        text = f"error: {log_text(message)}"
        if hint:
            text += f"\nhint: {escape_controls(hint)}"
    with suppress(OSError):  # the exit code still reports the failure
        click.echo(text, err=True)


def print_exception(error: EmbedqError, *, as_json: bool) -> None:
    """Print an EmbedqError on standard error."""
    print_error(error.code, error.message, error.hint, error.details, as_json=as_json)


def discard_output() -> None:
    """Redirect standard output to the null device, so that the final flush at exit cannot fail."""
    with suppress(OSError, ValueError, UnsupportedOperation, AttributeError):
        devnull = os.open(os.devnull, os.O_WRONLY)
        os.dup2(devnull, sys.stdout.fileno())
        os.close(devnull)


def bar_text(part: float) -> str:
    """Return a bar that is filled to a part from 0 to 1."""
    filled = "#" * round(_BAR_WIDTH * min(1.0, max(0.0, part)))
    return f"[{filled:-<{_BAR_WIDTH}}]"


class Progress:
    """A progress bar on standard error, shown only on a terminal."""

    def __init__(
        self,
        label: str,
        *,
        as_json: bool,
        clock: Clock | None = None,
        stream: TextIO | None = None,
    ) -> None:
        self._label = label
        self._stream = stream or sys.stderr
        self._visible = not as_json and is_terminal(self._stream)
        self._clock = clock or SystemClock()
        self._next_redraw = 0.0
        self._width = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Clear the line."""
        if self._width:
            self._draw("")

    def __call__(self, done: int, total: int) -> None:
        """Update the bar. A `total` of 0 means that the total is unknown."""
        if not self._visible:
            return
        now = self._clock.monotonic()
        if now < self._next_redraw:
            return
        self._next_redraw = now + _REDRAW_S
        if total > 0:
            part = min(1.0, done / total)
            self._draw(f"{self._label}  {bar_text(part)}  {done:,} of {total:,}  {part:4.0%}")
        else:
            self._draw(f"{self._label}  {done:,}" if done else self._label)

    def show(self, text: str) -> None:
        """Replace the line at once. The caller must have escaped control characters."""
        if self._visible:
            self._draw(text)

    def _draw(self, text: str) -> None:
        with suppress(OSError):
            self._stream.write(f"\r{text:{self._width}}" + ("" if text else "\r"))
            self._stream.flush()
        self._width = max(self._width, len(text)) if text else 0


class Steps:
    """A sequence of progress bars, one per step."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._label = ""
        self._bar = Progress("", as_json=as_json)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Clear the line."""
        self._bar.__exit__()

    def __call__(self, label: str, done: int = 0, total: int = 0) -> None:
        """Update the current bar, or start a new one if the label has changed."""
        if label != self._label:
            self._bar.__exit__()
            self._label = label
            self._bar = Progress(label, as_json=self._as_json)
        self._bar(done, total)


def confirm(question: str, *, yes: bool) -> None:
    """Ask for confirmation unless `yes` is true. Without a terminal, --yes is required."""
    if yes:
        return
    if not _is_interactive():
        raise click.UsageError("this command deletes messages; pass --yes to confirm")
    if not click.confirm(escape_controls(question), err=True):
        raise click.Abort


def _is_interactive() -> bool:
    return is_terminal(sys.stdin)


class _WarningHandler(TextHandler):
    """Prints warnings and errors to standard error. With --json, prints only failed attempts."""

    def __init__(self, *, as_json: bool) -> None:
        super().__init__(logging.WARNING)
        self._as_json = as_json

    def emit(self, record: logging.LogRecord) -> None:
        """Print a record, with a traceback only if it is that of a failed attempt."""
        if not self._as_json and is_printed(record):
            return
        text = record.getMessage()
        if record.name == "embedq.attempts" and record.exc_text:
            text += f"\n{record.exc_text}"
        if self._as_json and record.name == "embedq.attempts":
            note(_json({"event": "attempt_failed", "text": text}), as_json=False)
            return
        text = f"{record.levelname.lower()}: {text}"
        if record.name != "embedq.attempts":  # an EmbedqError has its hint on a second line
            text = log_text(text).replace("\n  hint: ", "; hint: ")
        note(text, as_json=self._as_json, keep="\n\t")


#: A false value for `Logger.propagate` that differs from the application's own False.
_SUSPENDED: Final = 0


def show_warnings(*, as_json: bool) -> None:
    """Print embedq's log warnings to standard error. Changes process-wide logging."""
    logger = logging.getLogger("embedq")
    logger.addHandler(_WarningHandler(as_json=as_json))
    if logger.propagate:
        logger.propagate = _SUSPENDED  # type: ignore[assignment]


def restore_logging(*, always: bool = False) -> None:
    """Pass embedq's records to the application's handlers, including those that it adds later.

    The handler of `show_warnings` is removed if the application has configured logging, and with
    `always`, because the caller then prints events itself. If the application has turned
    propagation off, it stays off.
    """
    logger = logging.getLogger("embedq")
    if logger.propagate is not False:
        logger.propagate = True
    own_handlers = [handler for handler in logger.handlers if isinstance(handler, _WarningHandler)]
    if always:
        logger.addHandler(logging.NullHandler())
    reaches_root_handler = logger.propagate and logging.getLogger().handlers
    if reaches_root_handler or len(logger.handlers) > len(own_handlers):
        for handler in own_handlers:
            logger.removeHandler(handler)
