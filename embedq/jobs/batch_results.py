"""Read the results of a batch that has succeeded."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from embedq.broker.jobs.batch_calls import BatchBody
from embedq.jobs.encoding.results import decode_result
from embedq.jobs.encoding.values import ValueCodec
from embedq.storage.read.jobs import JobRecord

if TYPE_CHECKING:
    from embedq.access.view import View


def read_results(
    view: View, record: JobRecord, codec_for: Callable[[str], ValueCodec]
) -> list[Any] | None:
    """Return the results in the order of the calls, or None if the batch has just expired."""
    body = msgspec.json.decode(record.body or b"", type=BatchBody)
    names = list(body.kwargs.calls)
    codecs = [codec_for(name) for name in names]
    total = sum(body.kwargs.calls.values())
    values: list[Any] = []
    while len(values) < total:
        if (page := view.job_batch_results(record.seq, len(values))) is None:
            return None
        for position, data in enumerate(page.results, len(values)):
            job = body.job_at(position)
            what = f"the result of job {names[job]!r} at index {position} of its batch"
            values.append(decode_result(codecs[job], data, what, partial(_omit, what)))
    return values


def _omit(what: str, _problem: str) -> str:
    """Replace a text that can quote secret arguments, which only the call itself can redact."""
    return f"{what} cannot be read; result() of that call has the details"
