"""Prepare every record of embedq's loggers for the application's handlers.

A record gets the attributes `event` and `embedq`. Its text may hold data, which must not look like
another record: only the lines that structure a traceback start in the first column.
"""

import logging
import re
import traceback
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import Final

from embedq.support.printable import log_text

#: A logger's filters do not apply to its children, so every logger is listed.
LOGGERS: Final = (
    "embedq",
    "embedq.attempts",
    "embedq.ipc",
    "embedq.jobs",
    "embedq.maintenance",
    "embedq.net",
    "embedq.outbox",
    "embedq.spark",
    "embedq.storage",
    "embedq.web",
    "embedq.workers",
)

#: A conversion specifier, whose group is its type, or an escaped percent sign.
_SPECIFIER: Final = re.compile(r"%[-#+ .0-9]*(.)")

ExceptionInfo = tuple[type[BaseException], BaseException, TracebackType | None]

_hide: Callable[[str], str] = str


def redact_before_escaping(hide: Callable[[str], str]) -> None:
    """Apply `hide` to a text that must be escaped, because its patterns may not match later."""
    global _hide  # noqa: PLW0603  # like the loggers, this belongs to the process
    _hide = hide


def _prepare(record: logging.LogRecord) -> bool:
    vars(record).setdefault("event", "")
    vars(record).setdefault("embedq", {})
    with suppress(Exception):  # The handlers report a record that cannot be formatted.
        # `AttemptLog` applies `log_text` to each part, because its messages include tracebacks.
        if record.name != "embedq.attempts":
            message = record.getMessage()
            if log_text(message) != message:
                _escape(record, log_text(_hide(message)))
        if record.exc_info and (error := record.exc_info[1]) is not None and not record.exc_text:
            parts = traceback.format_exception(type(error), error, record.exc_info[2])
            whole = "".join(parts).removesuffix("\n")
            if (safe := traceback_text(parts)) != whole:
                text = safe if (hidden := _hide(whole)) == whole else log_text(hidden)
                set_traceback(record, (type(error), error, record.exc_info[2]), text)
    return True


def set_traceback(record: logging.LogRecord, error: ExceptionInfo, text: str) -> None:
    """Set the traceback that formatters print instead of calling `formatException`.

    An application can override that method, for example to remove secrets. Its result for `error`
    is then escaped and used instead of `text`. A record holds only one traceback, so it gets none
    if its formatters disagree.
    """
    formatters = _custom_formatters(record)
    if not formatters:
        record.exc_text = text
        return
    with suppress(Exception):  # The handler reports a formatter that fails.
        (custom,) = {formatter.formatException(error) for formatter in formatters}
        parts = traceback.format_exception(*error)
        whole, custom = "".join(parts).removesuffix("\n"), _hide(custom)
        if custom == whole:
            record.exc_text = traceback_text(parts)
        else:  # The formatter may add colors, which cannot be told from escape codes in the data.
            record.exc_text = log_text(custom, keep="" if "\x1b" in whole else "\x1b")


def _custom_formatters(record: logging.LogRecord) -> list[logging.Formatter]:
    """Return the formatters of a record's handlers that override `formatException`."""
    handlers: list[object] = []
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        handlers += [each for each in logger.handlers if record.levelno >= each.level]
        logger = logger.parent if logger.propagate else None
    handlers += [getattr(each, "target", None) for each in handlers]  # of a MemoryHandler
    return [
        formatter
        for formatter in (getattr(each, "formatter", None) for each in handlers)
        if isinstance(formatter, logging.Formatter)
        and getattr(formatter.formatException, "__func__", None)
        is not logging.Formatter.formatException
    ]


def _escape(record: logging.LogRecord, message: str) -> None:
    """Make a record format as `message`. Error trackers group by `msg`, so keep it if possible."""
    with suppress(Exception):
        if isinstance(record.args, tuple):
            kinds = [kind for kind in _SPECIFIER.findall(record.msg) if kind != "%"]
            record.args = tuple(
                _escaped_argument(each) if kind == "s" else each
                for kind, each in zip(kinds, record.args, strict=True)
            )
            if record.getMessage() == message:
                return
    # The template has a line break, or a line break or a secret is not within one argument.
    record.msg, record.args = message, ()


def _escaped_argument(value: object) -> object:
    text = str(value)
    return value if log_text(text) == text else log_text(_hide(text))


def traceback_text(parts: list[str]) -> str:
    """Join the result of `traceback.format_exception`, with messages and notes as `log_text`."""
    text, in_notes = "", False
    for part in parts:
        if part.startswith("\n") and part.strip():  # the sentence between chained exceptions
            text, in_notes = text + part, False
        elif in_notes:
            text += log_text(f"\n{part}")[1:]
        else:
            text += log_text(part)
            in_notes = not part.startswith((" ", "Traceback ("))
    return text.removesuffix("\n")


def has_application_filters(logger: logging.Logger) -> bool:
    """Return whether a logger has filters that may drop records."""
    return any(each is not _prepare for each in logger.filters)


def install_record_defaults() -> None:
    """Add the filter that prepares the records, ahead of the application's filters.

    `import embedq` does not load `logging`. This is called by `embedq.telemetry.events`, which
    every broker imports, and by the packages that can log without a broker.
    """
    for name in LOGGERS:
        filters = logging.getLogger(name).filters
        if _prepare not in filters:
            filters.insert(0, _prepare)
