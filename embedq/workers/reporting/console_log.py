"""The console output of `--log-level`, in an application and in its worker processes."""

from __future__ import annotations

import json
import logging
import sys
import traceback
from collections.abc import Callable
from datetime import datetime
from typing import ClassVar, Final, Literal, NamedTuple

from embedq.platform.shell import is_closed_pipe
from embedq.support.printable import escape_controls, log_text
from embedq.telemetry.command_output import keep_root_handler
from embedq.telemetry.log_records import LOGGERS, redact_before_escaping, traceback_text
from embedq.telemetry.log_routing import TextHandler, is_printed
from embedq.workers.reporting.running_job import is_outcome, job_fields

LEVELS: Final = ("debug", "info", "warning", "error", "critical")
LEVEL_HELP: Final = (
    "Print the log records of embedq and the application from this level: debug, info, warning, "
    "error or critical. At info, each job logs its outcome and duration."
)


class ConsoleOptions(NamedTuple):
    """What to print and where. Records of the events in `ignored` are not printed.

    Unless `overrides` is set, an application that has chosen a lower level keeps it.
    """

    level: str
    stream: Literal["stdout", "stderr"] = "stderr"
    as_json: bool = False
    overrides: bool = True
    ignored: frozenset[str] = frozenset()


class ConsoleHandler(TextHandler):
    """Prints each record that the application's own handlers do not print to the console."""

    #: The options of the installed handler, which worker processes adopt.
    installed: ClassVar[ConsoleOptions | None] = None

    def __init__(self, options: ConsoleOptions, hide: Callable[[str], str]) -> None:
        super().__init__(options.level.upper())
        self._options = options
        self._hide = hide

    @classmethod
    def install(cls, options: ConsoleOptions, hide: Callable[[str], str] = str) -> None:
        """Set the log level and add the handler. `hide` redacts each record.

        Call this after importing the application: `logging.basicConfig` has no effect once the
        root logger has a handler.
        """
        handler, root, own = cls(options, hide), logging.getLogger(), logging.getLogger("embedq")
        if options.overrides:
            for logger in (root, own):
                logger.setLevel(handler.level)
        else:
            root.setLevel(min(root.level, handler.level))
        for logger in (root, own):
            for previous in [each for each in logger.handlers if isinstance(each, cls)]:
                logger.removeHandler(previous)
        keep_root_handler(handler)
        if own.propagate is False:
            own.addHandler(handler)
        redact_before_escaping(hide)
        cls.installed = options

    def emit(self, record: logging.LogRecord) -> None:
        """Print a record with one write, because several processes share the stream."""
        options = self._options
        if getattr(record, "event", "") in options.ignored:
            return
        if not options.as_json and is_printed(record):
            return
        try:
            text, _, detail = self._text(record).partition("\n")
            level = record.levelname.lower()
            if options.as_json:
                line = _json_line(record, level, text, detail)
            else:
                name = (
                    "" if record.name.split(".")[0] in ("embedq", "root") else f"{record.name}: "
                )
                line = f"{_time(record):%H:%M:%S}  {level:8}  {name}{text}{_job(record)}\n{detail}"
                line = line.rstrip()
                line = escape_controls(line, keep="\n\t")
            stream = getattr(sys, options.stream)
            encoding = getattr(stream, "encoding", None) or "utf-8"
            stream.write(line.encode(encoding, "backslashreplace").decode(encoding) + "\n")
            stream.flush()
        except Exception as error:  # noqa: BLE001 - as in logging.StreamHandler
            if not is_closed_pipe(error):
                self.handleError(record)

    def _text(self, record: logging.LogRecord) -> str:
        """Return a record's redacted text, in which no data starts a line."""
        whole = self.format(record)
        hidden = self._hide(whole)
        if self._options.as_json or record.name in LOGGERS:  # JSON or the logger has escaped it.
            return hidden
        if record.exc_info and hidden == whole and not record.stack_info:
            parts = traceback.format_exception(*record.exc_info)
            if record.exc_text == "".join(parts).removesuffix("\n"):  # no filter has changed it
                return f"{log_text(record.message)}\n{traceback_text(parts)}"
        return log_text(hidden)


def name_jobs_in_last_resort() -> None:
    """Name the job in the warnings that Python prints if the application has no log handler."""
    if logging.lastResort is not None and logging.lastResort.formatter is None:
        logging.lastResort.setFormatter(_JobFormatter())


class _JobFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        text, separator, detail = super().format(record).partition("\n")
        return f"{text}{_job(record)}{separator}{detail}"


def _job(record: logging.LogRecord) -> str:
    fields = {} if is_outcome(record) else job_fields(record)
    return " (job {job_name}, {job_id})".format_map(fields) if fields else ""


def _time(record: logging.LogRecord) -> datetime:
    return datetime.fromtimestamp(record.created).astimezone()


def _json_line(record: logging.LogRecord, level: str, text: str, detail: str) -> str:
    at = _time(record).isoformat(timespec="milliseconds")
    data = {"event": level, "at": at, "logger": record.name, "text": text}
    return json.dumps(data | job_fields(record) | ({"detail": detail} if detail else {}))
