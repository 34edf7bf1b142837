"""Read the results of a batch that has succeeded, as values or for display."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from embedq.errors import InvalidPayload, JobNotFound
from embedq.jobs.batches.batch_jobs import batch_body, job_names, scan_jobs
from embedq.jobs.encoding.results import decode_result
from embedq.jobs.encoding.values import ValueCodec
from embedq.names import BATCH_QUEUE
from embedq.storage.read.job_scan import JobFilter
from embedq.storage.read.jobs import PAGE_MAX, JobRecord
from embedq.support.stored_result import is_unstored, plain_json, unstored

if TYPE_CHECKING:
    from embedq.access.view import View
    from embedq.broker.redaction.redactor import Redactor


class _StoredResult(NamedTuple):
    """The result of one call of a batch."""

    job: str
    seq: int
    data: bytes


class _Calls:
    """Reads the arguments of the calls of a batch in pages, when they are first needed."""

    def __init__(self, view: View, batch: int) -> None:
        self._view = view
        self._batch = batch

    @cached_property
    def _listed(self) -> dict[int, bytes | None]:
        calls = scan_jobs(self._view, JobFilter(parent=self._batch), PAGE_MAX)
        return {call.seq: call.body for call in calls if not call.expired}

    def body(self, seq: int) -> bytes | None:
        """Return the message body of a call, or None if the call has expired."""
        if seq not in self._listed:
            return None
        if (body := self._listed[seq]) is not None:
            return body
        call = self._view.job_get(seq)  # a list omits large bodies
        return None if call is None else call.body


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
        calls = _Calls(view, record.seq)
        results = [
            redactor.call_result(data, partial(calls.body, each.seq))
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
    body = batch_body(record)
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


def _omit(what: str, _problem: str) -> str:
    """Replace a text that can quote secret arguments, which only the call itself can redact."""
    return f"{what} cannot be read; result() of that call has the details"
