"""Keep the output of embedq's commands visible, however the application configures logging.

`logging.config.dictConfig` and `fileConfig` disable all existing loggers by default, and replace
the handlers of the root logger. An application can call them at any time, even in a job.
"""

from __future__ import annotations

import io
import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import ClassVar

from embedq.telemetry.log_records import LOGGERS


class _EnabledLogger(logging.Logger):
    """A logger that postpones every change of `disabled` until the command ends."""

    root_handler: ClassVar[logging.Handler | None] = None
    requested_disabled: bool

    def __setattr__(self, name: str, value: object) -> None:
        # Unlike a property, this adds no cost to `isEnabledFor`, which is called for every job.
        super().__setattr__("requested_disabled" if name == "disabled" else name, value)

    def filter(self, record: logging.LogRecord) -> bool | logging.LogRecord:  # type: ignore[override,unused-ignore]
        """Restore the command's root handler, and apply the filters."""
        if (handler := _EnabledLogger.root_handler) is not None:
            logging.getLogger().addHandler(handler)  # does nothing if it is present
        return super().filter(record)


@cache
def _enabled_class(base: type) -> type[logging.Logger]:
    """Return a subclass that retains the behavior of a class from `logging.setLoggerClass`."""
    return type(base.__name__, (_EnabledLogger, base), {})


@contextmanager
def keep_loggers_enabled() -> Iterator[None]:
    """Keep embedq's loggers enabled in the block. Their levels, filters and handlers apply."""
    loggers = [logging.getLogger(name) for name in LOGGERS]
    classes: dict[logging.Logger, type] = {
        each: type(each) for each in loggers if not isinstance(each, _EnabledLogger)
    }
    for logger, base in classes.items():
        vars(logger).update(requested_disabled=logger.disabled, disabled=False)
        logger.__class__ = _enabled_class(base)
    try:
        yield
    finally:
        for logger, base in classes.items():
            logger.__class__ = base
            logger.disabled = vars(logger).pop("requested_disabled")
        if classes:
            _EnabledLogger.root_handler = None


def are_loggers_kept_enabled() -> bool:
    """Return whether a `keep_loggers_enabled` block is active."""
    return isinstance(logging.getLogger("embedq"), _EnabledLogger)


def keep_root_handler(handler: logging.Handler) -> None:
    """Add a handler to the root logger, and restore it during `keep_loggers_enabled`."""
    if are_loggers_kept_enabled():
        _EnabledLogger.root_handler = handler
    logging.getLogger().addHandler(handler)


@contextmanager
def flush_printed_lines() -> Iterator[None]:
    """Flush standard output after each line in the block, even if it is a file or a pipe."""
    stream = sys.stdout
    if not isinstance(stream, io.TextIOWrapper) or stream.line_buffering:
        yield
        return
    with suppress(OSError, ValueError):  # The stream or its pipe is closed.
        stream.reconfigure(line_buffering=True)
    try:
        yield
    finally:
        with suppress(OSError, ValueError):
            stream.reconfigure(line_buffering=False)
