"""Read the calls of a batch: their jobs, and their results as values or for display."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from msgspec.structs import replace

from embedq.broker.jobs.batch_calls import BatchBody
from embedq.broker.redactor import Redactor
from embedq.errors import InvalidPayload, JobNotFound
from embedq.jobs.encoding.results import decode_result
from embedq.jobs.encoding.values import ValueCodec
from embedq.jobs.inspection.search import JobSearch
from embedq.names import BATCH_QUEUE
from embedq.storage.read.job_scan import JobFilter
from embedq.storage.read.jobs import FINAL_STATES, STATES, JobRecord
from embedq.support.stored_result import is_unstored, plain_json, unstored

if TYPE_CHECKING:
    from embedq.access.view import View


class _StoredResult(NamedTuple):
    """The result of one call of a batch."""

    job: str
    seq: int
    data: bytes


def job_names(record: JobRecord) -> list[str]:
    """Return the names of the jobs that a batch calls, or the name of any other job."""
    if record.queue != BATCH_QUEUE:
        return [record.name]
    try:
        return list(_body(record).kwargs.calls)
    except ValueError:  # any producer can put a malformed body
        return [record.name]


def unfinished_jobs(view: View, record: JobRecord, queue: str) -> list[str]:
    """Return the names of the jobs of which a batch has unfinished calls in `queue`."""

    def has_call(name: str, state: str) -> bool:
        selection = JobFilter(state, name, queue, parent=record.seq)
        return bool(
            JobSearch(view.job_scan, view.ids, Redactor(), selection).page(None, 1).records
        )

    states = [state for state in STATES if state not in FINAL_STATES]
    return [name for name in job_names(record) if any(has_call(name, each) for each in states)]


def read_results(
    view: View, record: JobRecord, codec_for: Callable[[str], ValueCodec]
) -> list[Any]:
    """Return the results in the order of the calls. Raises JobNotFound or InvalidPayload."""
    codecs = {name: codec_for(name) for name in job_names(record)}
    values: list[Any] = []
    for position, (job, _, data) in enumerate(_stored_results(view, record)):
        what = f"the result of job {job!r} at index {position} of its batch"
        values.append(decode_result(codecs[job], data, what, partial(_omit, what)))
    return values


def with_batch_results(
    view: View, record: JobRecord, redactor: Redactor | None = None
) -> JobRecord:
    """Return a successful batch with the JSON list of its results. Any other job is unchanged."""
    if record.queue != BATCH_QUEUE or record.result is None:
        return record
    try:
        stored = _stored_results(view, record)
    except InvalidPayload:
        return replace(record, result=None)  # like any other damaged result
    if any(is_unstored(each.data) for each in stored):
        return replace(record, result=unstored(""))
    results = [plain_json(each.data) for each in stored]
    if redactor:
        results = [
            redactor.call_result(data, partial(view.job_get, each.seq))
            for data, each in zip(results, stored, strict=True)
        ]
    return replace(record, result=b"[%b]" % b",".join(results))


def shown_job(view: View, record: JobRecord, redactor: Redactor) -> JobRecord:
    """Return a redacted job, with the results of its calls if it is a batch."""
    shown = redactor.job(record)
    if record.queue != BATCH_QUEUE:
        return shown
    return replace(shown, result=with_batch_results(view, record, redactor).result)


def _stored_results(view: View, record: JobRecord) -> list[_StoredResult]:
    body = _body(record)
    names = list(body.kwargs.calls)
    total = sum(body.kwargs.calls.values())
    stored: list[_StoredResult] = []
    while len(stored) < total:
        if (page := view.job_batch_results(record.seq, len(stored))) is None:
            batch_id = view.ids.encode(record.seq)
            raise JobNotFound(
                f"job {batch_id} does not exist: its result has expired or the job was purged",
                hint="increase the result_ttl of the batch's calls to keep results longer",
                id=batch_id,
            )
        for seq, data in zip(page.seqs, page.results, strict=True):
            stored.append(_StoredResult(names[body.job_at(len(stored))], seq, data))
    return stored


def _body(record: JobRecord) -> BatchBody:
    return msgspec.json.decode(record.body or b"", type=BatchBody)


def _omit(what: str, _problem: str) -> str:
    """Replace a text that can quote secret arguments, which only the call itself can redact."""
    return f"{what} cannot be read; result() of that call has the details"
