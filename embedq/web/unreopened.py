"""The notice after a redrive that has reopened nothing in some jobs.

The URL contains only the seqs of the jobs, so that a link cannot choose the text of the notice.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import islice
from typing import Final, NamedTuple

from embedq.access.view import StoreView
from embedq.broker.redaction.redactor import Redactor
from embedq.jobs.inspection.actions import format_names

_JOBS_MAX: Final = 10


class UnreopenedJob(NamedTuple):
    """A job, and the redacted names of its failed waits and steps."""

    id: str
    name: str
    failures: str


def unreopened_param(seqs: Iterable[int]) -> str | None:
    """Return the value of the parameter `unreopened`, or None if there are no jobs."""
    return "-".join(map(str, islice(seqs, _JOBS_MAX))) or None


def unreopened_jobs(reader: StoreView, redact: Redactor, param: str) -> list[UnreopenedJob]:
    """Return the jobs of the parameter `unreopened` that have a failed wait or step."""
    found = []
    for seq in map(int, re.findall("[0-9]{1,18}", param)[:_JOBS_MAX]):
        job = reader.job_get(seq)
        if job is not None and (names := reader.reopenable_failures(job.seq).names):
            shown = format_names([*map(redact.for_body(job.body).text, names)])
            found.append(UnreopenedJob(reader.ids.encode(job.seq), job.name, shown))
    return found
