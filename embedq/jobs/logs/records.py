"""`JobLogRecord`: a stored log record as the application sees it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime
from operator import itemgetter
from typing import TYPE_CHECKING

import msgspec

from embedq.clock import from_ms
from embedq.storage.read.job_logs import AttemptLines, LogLine
from embedq.support.humanize import pluralize
from embedq.support.serializable import Serializable

if TYPE_CHECKING:
    from embedq.access.view import View
    from embedq.broker.redaction.redactor import Redactor
    from embedq.storage.read.jobs import JobRecord


class JobLogRecord(Serializable, msgspec.Struct, frozen=True):
    """A record that a job has logged, or a note that records were omitted.

    Attributes:
        attempt: The attempt number. It starts at 1 again after a redrive.
        logged_at: When the record was logged, in UTC.
        level: The level name, such as "INFO". It is empty in a note.
        logger: The logger name. It is empty in a note.
        message: The redacted text, followed by any traceback.
        omitted: In a note, the number of records that exceeded the attempt's 64 KiB. Otherwise 0.
    """

    attempt: int
    logged_at: datetime
    level: str
    logger: str
    message: str
    omitted: int = 0


def log_records(
    attempts: Iterable[AttemptLines], hide: Callable[[str], str] = str
) -> list[JobLogRecord]:
    """Return the records of all attempts, oldest first."""
    timed = []
    for each in attempts:
        latest = 0  # the clock can move back
        for line in each.lines:
            latest = max(latest, line.time)
            timed.append((latest, _record(each.attempt, line, hide)))
    # The numbers also start again after a wait, so the runs of two attempts can alternate.
    return [record for _, record in sorted(timed, key=itemgetter(0))]


def _record(attempt: int, line: LogLine, hide: Callable[[str], str]) -> JobLogRecord:
    text = f"{pluralize(line.omitted, 'record')} omitted" if line.omitted else hide(line.text)
    return JobLogRecord(attempt, from_ms(line.time), line.level, line.logger, text, line.omitted)


def displayed_records(view: View, job: JobRecord, redactor: Redactor) -> list[JobLogRecord]:
    """Return the redacted records for a command or page. An expired job has none."""
    if job.expired:
        return []
    return log_records(view.job_logs(job.seq), redactor.for_body(job.body))
