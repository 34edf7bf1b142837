"""Check the calls of `Jobs.enqueue_batch`, and send them to the host."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

from embedq.errors import InvalidOption
from embedq.jobs.call_batch import CallBatch
from embedq.jobs.declaring.job import JobCall
from embedq.jobs.declaring.unique_keys import is_debounced, with_caller
from embedq.jobs.interfaces import JobBroker
from embedq.jobs.workflows.children import as_children
from embedq.storage.read.batches import BATCH_JOB, BatchArguments, BatchBody

#: How long a batch without calls is kept: the default `result_ttl` of one day.
_EMPTY_TTL_MS: Final = 24 * 3600 * 1000


def store_batch(broker: JobBroker, batch: CallBatch) -> str:
    """Store the calls with their batch, and return its id."""
    calls = batch.calls
    arguments = {id(call.job.transaction): call.job.transaction for call in calls}
    if any(broker.transactions.transaction_for(each) is not None for each in arguments.values()):
        raise InvalidOption(
            "enqueue_batch cannot store its calls in a transaction",
            hint="call it after the commit, or enqueue a job that calls gather()",
            argument="calls",
        )
    if any(is_debounced(call.options) for call in calls):
        raise InvalidOption(
            "enqueue_batch cannot debounce its calls, because each call has its own result",
            hint="remove debounce= from using(), or use enqueue_many",
            argument="calls",
        )
    backend = broker.backend
    children = as_children(
        calls,
        lambda producer, queue, options: producer.child_drafts(
            backend, queue, with_caller(options)
        ),
    )
    return backend.ids.encode(backend.admin.job_enqueue_batch(_body(calls), children))


def _body(calls: Sequence[JobCall[Any]]) -> BatchBody:
    counts = Counter(call.job.name for call in calls)
    indexes = {name: index for index, name in enumerate(counts)}
    order = [indexes[call.job.name] for call in calls] if len(counts) > 1 else []
    ttl_ms = max((call.job.options.result_ttl_ms for call in calls), default=_EMPTY_TTL_MS)
    return BatchBody(BATCH_JOB, BatchArguments(dict(counts)), ttl_ms, order)
