"""Write records that describe the same failure, so that each log handler receives only one.

A failed attempt has one record with its traceback, and emits several events. A handler that only
prints text would show the failure repeatedly, but any other handler may read `record.event`. A
handler that does not receive `embedq.attempts` also needs the events.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable

from embedq.telemetry.log_records import has_application_filters


class TextHandler(logging.Handler):
    """The base class of embedq's handlers that print records for people."""


def prints_text(handler: logging.Handler) -> bool:
    """Return whether a handler is known not to read the name or the fields of an event."""
    if isinstance(handler, TextHandler):
        return True
    formatter = handler.formatter or logging.Formatter()
    template = formatter._fmt or ""  # noqa: SLF001
    return (
        isinstance(handler, logging.StreamHandler)
        and type(handler).__module__ in {"logging", "logging.handlers"}
        and not handler.filters
        and type(formatter) is logging.Formatter
        and not any(
            f"{start}{name}" in template for start in "({$" for name in ("event", "embedq")
        )
    )


def prints_attempts(handler: logging.Handler) -> bool:
    """Return whether a handler only prints text, and receives the records of failed attempts."""
    attempts = logging.getLogger("embedq.attempts")
    return (
        prints_text(handler)
        and attempts.isEnabledFor(logging.WARNING)
        and not has_application_filters(attempts)
        and handler in _handlers_of(attempts)
    )


def is_printed(record: logging.LogRecord) -> bool:
    """Return whether a stream handler writes the record to standard output or standard error."""
    console = (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    return any(
        isinstance(handler, logging.StreamHandler)
        and handler.stream is not None
        and handler.stream in console
        and record.levelno >= handler.level
        and handler.filter(record)
        for handler in _handlers_of(logging.getLogger(record.name))
    )


def _handlers_of(logger: logging.Logger) -> list[logging.Handler]:
    handlers: list[logging.Handler] = []
    current: logging.Logger | None = logger
    while current is not None:
        handlers += current.handlers
        current = current.parent if current.propagate else None
    return handlers or list(filter(None, [logging.lastResort]))


def write_selectively(
    logger: logging.Logger, record: logging.LogRecord, accepts: Callable[[logging.Handler], bool]
) -> None:
    """Like `Logger.handle`, but call only some handlers, and not the hooks of an error tracker."""
    result: object = not logger.disabled and logger.filter(record)
    if not result:
        return
    if isinstance(result, logging.LogRecord):
        record = result
    for handler in _handlers_of(logger):
        if record.levelno >= handler.level and accepts(handler):
            handler.handle(record)
