"""`RunLog`: the records of one run of a job that the host has not confirmed yet.

A run that follows a suspension first replays code whose records an earlier run has stored. Records
from outside steps are therefore *held* until the journal shows whether they belong to such a
replay. A retry or a redrive stores all its records.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from embedq.broker.redaction.redaction import safe_redactor
from embedq.broker.settlement.delivery import Delivery
from embedq.jobs.context import CURRENT_JOB, JobContext, Redactor
from embedq.jobs.workflows.concurrency import enclosing_steps
from embedq.jobs.workflows.replay import is_resumption
from embedq.storage.read.job_logs import (
    ATTEMPT_BYTES,
    LogChunk,
    LogLine,
    count_records,
    encode_lines,
    skip_records,
    trimmed,
)
from embedq.storage.read.journal import WorkflowState
from embedq.support.locks import new_rlock
from embedq.workers.reporting.running_job import job_in

if TYPE_CHECKING:
    from embedq.jobs.workflows.waits import Waits

#: A longer text loses its middle, so that one record cannot displace all others.
RECORD_BYTES: Final = 16 << 10
_NAME_CHARS: Final = 200
_LINE_OVERHEAD: Final = 40
_FORMATTER: Final = logging.Formatter()


class RunLog:
    """Collects the records from `level` on. Thread-safe, also in a signal handler.

    `on_first` is called with this object when it has its first record.
    """

    def __init__(
        self,
        delivery: Delivery[Any],
        level: int,
        redactor: Redactor,
        on_first: Callable[[RunLog], object],
    ) -> None:
        self.delivery = delivery
        self.level = level
        #: Whether the run has ended, and whether it has logged anything.
        self.is_closed = self.has_records = False
        self._redactor = redactor
        self._on_first = on_first
        self._run = delivery.lease.counter
        self._lock = new_rlock()
        self._filters: list[Callable[[str], str]] | None = None
        self._lines: list[LogLine] = []
        #: The position of the first of those lines in the run.
        self._first = 0
        #: The approximate size of the lines that were added since the last trim.
        self._added_bytes = 0
        self._held: list[LogLine] = []
        #: The number of steps and waits that preceded the held lines.
        self._held_at = 0
        self._may_replay = True
        self._context: JobContext | None = None

    def add(self, record: logging.LogRecord) -> None:
        """Add a record that the caller has logged. A record that cannot be formatted is noted."""
        try:
            text = _text(record)
        except Exception as error:
            if isinstance(error, TimeoutError) and self.delivery.cancelled.requested:
                raise  # a worker process has interrupted the job
            text = f"the record cannot be formatted: {type(error).__name__}"
        now = self.delivery.backend.now_ms()
        name, level = _storable(record.name[:_NAME_CHARS]), record.levelname[:_NAME_CHARS]
        line = LogLine(now, level, name, _storable(self._redact(text)))
        with self._lock:
            (self._held if self._may_replay and self._holds() else self._lines).append(line)
            self._added_bytes += len(line.text) + _LINE_OVERHEAD
            if self._added_bytes > 2 * ATTEMPT_BYTES:
                self._lines, self._held = trimmed(self._lines), trimmed(self._held)
                self._added_bytes = 0
        if not self.has_records:
            self.has_records = True
            self._on_first(self)

    def _redact(self, text: str) -> str:
        if self._filters is None:
            delivery = self.delivery
            found = self._redactor(delivery.raw), safe_redactor(delivery.backend.redact)
            self._filters = [each for each in found if each is not str]
        for hide in self._filters:
            text = hide(text)
        return text

    # Replay

    @property
    def _waits(self) -> Waits | None:
        return None if self._context is None else self._context.used_waits

    def _holds(self) -> bool:
        """Return whether the caller's record may belong to a replay."""
        if (context := job_in(CURRENT_JOB)) is None:  # a hook, or a step in another thread
            self._check_replay()
            return False
        self._context = context
        if (waits := context.used_waits) is None:
            return True
        is_in_step = bool(enclosing_steps(waits.running))
        self._check_replay(is_in_step=is_in_step)
        if is_in_step or not self._may_replay:
            return False
        if self._held_at != len(waits.used):  # the run has replayed an entry after these lines
            self._held, self._held_at = [], len(waits.used)
        return True

    def _check_replay(self, *, is_in_step: bool = False) -> None:
        """Store or discard the held lines if the replay has ended."""
        waits = self._waits
        if not self._may_replay or waits is None or (journal := waits.loaded) is None:
            return
        if not (journal.replay.has_entries and self.follows_suspension(journal.state)):
            self._end_replay(keep=True)
        elif not journal.replay.is_active(waits.used):
            self._end_replay(keep=False)
        elif not journal.is_concurrent and (is_in_step or journal.has_grown):
            self._end_replay(keep=True)  # the code has changed, and skips some stored entries

    def _end_replay(self, *, keep: bool) -> None:
        self._lines += self._held if keep else ()
        self._held, self._may_replay = [], False

    @property
    def needs_journal(self) -> bool:
        """Whether lines are held, and the run has not loaded its journal."""
        waits = self._waits
        return bool(self._held) and (waits is None or waits.loaded is None)

    def follows_suspension(self, state: WorkflowState) -> bool:
        """Return whether the run resumes its job, so that it repeats stored records."""
        return is_resumption(self.delivery, state)

    def release_held(self) -> None:
        """Store the held lines, because they repeat none of this attempt."""
        with self._lock:
            self._end_replay(keep=True)

    # Sending

    def close(self) -> None:
        """End the run. A run that stops during its replay keeps the lines of its last section."""
        with self._lock:
            self._check_replay()
            self._end_replay(keep=self._context is None or not self._context.is_suspending)
            self.is_closed = True

    def chunk(self) -> LogChunk | None:
        """Return the lines to send, if any. They are kept until `confirm`."""
        with self._lock:
            self._check_replay()
            if not self._lines:
                return None
            data, end = encode_lines(self._lines), self._first + count_records(self._lines)
            if len(data) > ATTEMPT_BYTES:
                data = encode_lines(trimmed(self._lines))
            return LogChunk(self.delivery.attempt, self._run, self._first, end, data)

    def confirm(self, chunk: LogChunk) -> None:
        """Forget the lines that the host has stored."""
        with self._lock:
            self._lines = skip_records(self._lines, chunk.end - self._first)
            self._first = chunk.end


def _text(record: logging.LogRecord) -> str:
    text = record.getMessage()
    if record.exc_info or record.exc_text:
        text += f"\n{record.exc_text or _FORMATTER.formatException(record.exc_info)}"  # type: ignore[arg-type]
    return f"{text}\n{record.stack_info}" if record.stack_info else text


def _storable(text: str) -> str:
    """Return valid Unicode of at most about `RECORD_BYTES`."""
    if len(text) <= RECORD_BYTES and text.isascii():
        return text
    data, half = text.encode("utf-8", "backslashreplace"), RECORD_BYTES // 2
    if len(data) > RECORD_BYTES:
        note = f" [{len(data) - RECORD_BYTES:,} bytes omitted] ".encode()
        data = data[:half] + note + data[-half:]
    return data.decode("utf-8", "ignore")
