"""Log records that one process creates and another writes, with their exception information."""

from __future__ import annotations

import logging
import re
from types import FunctionType, TracebackType
from typing import Any, Final

import msgspec

from embedq.support.printable import escape_controls, log_text
from embedq.telemetry.log_records import set_traceback
from embedq.telemetry.log_routing import prints_attempts, write_selectively

_FRAME: Final = r'(?m)^  File "(.*)", line (\d{1,9}),? in (.*)$'
_CHAIN: Final = "The above led to the following exception:\n"


class LogEntry(msgspec.Struct, frozen=True):
    """A log record. `fields` becomes its attribute `embedq`.

    `event` names the event that the entry describes. That event has a record of its own, so the
    attribute `event` remains empty, and a handler counts each event once.

    `error` holds the type, message and traceback of an exception, which are already redacted.
    `context` has the headers of the propagated context variables. `job` is the name of the job
    whose id is in `fields`, if any.
    """

    logger: str
    level: int
    text: str
    event: str = ""
    fields: dict[str, Any] = {}
    error: tuple[str, str, str] | None = None
    context: dict[str, str] = {}
    job: str = ""

    def write(self, exception: BaseException | None = None) -> None:
        """Pass the record to its logger. `exception` is the original of `error`, if available."""
        logger = logging.getLogger(self.logger)
        if not logger.isEnabledFor(self.level):
            return
        printed = exception
        if self.error is not None and exception is None:
            exception = rebuild_exception(*self.error)
            printed = _with_causes(*self.error)
        record = logger.makeRecord(
            logger.name,
            self.level,
            __file__,
            0,
            escape_controls(self.text, keep="\n\t"),
            (),
            None if exception is None else (type(exception), exception, exception.__traceback__),
            extra={"event": "", "embedq": self.fields},
        )
        if self.job:
            vars(record).update(job_name=self.job, job_id=self.fields.get("id", ""))
        if self.error is not None and printed is not None:
            info = (type(printed), printed, printed.__traceback__)
            set_traceback(record, info, format_error(*self.error))
        if self.event and self.logger == "embedq" and self.error is None:
            # The other handlers get the event's record.
            write_selectively(logger, record, prints_attempts)
        elif logger.hasHandlers() or logger.isEnabledFor(logging.WARNING):
            logger.handle(record)
        elif logger.filter(record):
            # A program without handlers sets the level to ERROR to keep failures off standard
            # error. This bypasses `logging.lastResort`, but not the hooks of an error tracker.
            silent = logging.Logger(logger.name)  # noqa: LOG001 - not part of the hierarchy
            silent.addHandler(logging.NullHandler())
            silent.handle(record)


def format_error(type_name: str, message: str, traceback: str) -> str:
    """Format an error as Python prints an exception, with its texts as `log_text`."""
    head = f"Traceback (most recent call last):\n{traceback.rstrip()}\n" if traceback else ""
    return log_text(head) + log_text(f"{type_name}: {message}")


def rebuild_exception(type_name: str, message: str, traceback: str) -> Exception:
    """Return an exception with the given class name, message and frames, without variables.

    Error trackers group by these, and cannot read them from the text of a traceback.
    """
    module, _, name = type_name.replace("\0", "").rpartition(".")
    error: Exception = type(name, (Exception,), {"__module__": module or "builtins"})(message)
    frames = re.findall(_FRAME, traceback.rpartition(_CHAIN)[2])
    for path, line, function in reversed(frames):
        # The frame of a generator exists without running any code.
        code = _generator.__code__.replace(
            co_filename=path, co_name=function, co_qualname=function, co_firstlineno=int(line)
        )
        frame = FunctionType(code, {})().gi_frame
        error.__traceback__ = TracebackType(error.__traceback__, frame, -1, int(line))
    return error


def _with_causes(type_name: str, message: str, traceback: str) -> Exception:
    """Like `rebuild_exception`, but with the text of the chained exceptions as a note."""
    error = rebuild_exception(type_name, message, traceback)
    if causes := traceback.rpartition(_CHAIN)[0].rstrip():
        error.add_note(f"Caused by:\n{causes}")
    return error


def _generator() -> Any:  # noqa: ANN401
    yield
