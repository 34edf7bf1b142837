"""Find the jobs that a batch calls."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import msgspec

from embedq.names import BATCH_QUEUE
from embedq.storage.read.batches import BatchBody
from embedq.storage.read.job_scan import JobFilter
from embedq.storage.read.jobs import FINAL_STATES, STATES, JobRecord

if TYPE_CHECKING:
    from embedq.access.view import View


def batch_body(record: JobRecord) -> BatchBody:
    """Decode the body of a batch. Raises ValueError if it is malformed."""
    return msgspec.json.decode(record.body or b"", type=BatchBody)


def job_names(record: JobRecord) -> list[str]:
    """Return the names of the jobs that a batch calls, or the name of any other job."""
    if record.queue != BATCH_QUEUE:
        return [record.name]
    try:
        return list(batch_body(record).kwargs.calls)
    except ValueError:  # any producer can put a malformed body
        return [record.name]


def unfinished_jobs(view: View, record: JobRecord, queue: str) -> list[str]:
    """Return the names of the jobs of which a batch has unfinished calls in `queue`."""

    def has_call(name: str, state: str) -> bool:
        selection = JobFilter(state, name, queue, parent=record.seq)
        return next(scan_jobs(view, selection, 1), None) is not None

    states = [state for state in STATES if state not in FINAL_STATES]
    return [name for name in job_names(record) if any(has_call(name, each) for each in states)]


def scan_jobs(view: View, selection: JobFilter, page_size: int) -> Iterator[JobRecord]:
    """Yield the jobs that match a filter without search words, newest first."""
    before = None
    while True:
        found = view.job_scan(selection, before, page_size)
        yield from found.records
        if (before := found.before) is None:
            return
