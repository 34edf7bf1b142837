"""The calls of `gather` and `first`: how they are checked and stored, and their results."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import msgspec

from embedq.broker.jobs.suspension import Children, check_child_count
from embedq.errors import (
    InvalidOption,
    InvalidPayload,
    JobError,
    JobFailed,
    LimitExceeded,
    short_repr,
)
from embedq.jobs.call_batch import take_calls
from embedq.jobs.declaring.job import JobCall, Producer, put_options
from embedq.jobs.declaring.unique_keys import is_debounced
from embedq.jobs.encoding.results import decode_result, is_mismatch
from embedq.jobs.encoding.values import ValueCodec
from embedq.jobs.handle import JobHandle
from embedq.jobs.running.attempt import call_store
from embedq.jobs.running.failures import job_error, redrive_command
from embedq.jobs.workflows.call_digest import stored_item_orders
from embedq.jobs.workflows.item_order import has_reordered_result
from embedq.jobs.workflows.mismatches import function_name, reordered_list
from embedq.jobs.workflows.waits import Waits
from embedq.message import Draft
from embedq.storage.read.workflows import ChildFailure, ChildPage, WaitRecord


def checked_calls(waits: Waits, name: str, calls: object, function: str) -> list[JobCall[Any]]:
    """Return the `calls` argument of `gather` or `first` as a list, or raise UsageError.

    The list of a new wait can end at the call that exceeds `batch_bytes`. `stored_children` then
    refuses it.
    """
    limits = waits.delivery.backend.limits
    found: list[Any] = [calls]
    if isinstance(calls, Iterable):
        # A replay stores nothing, so a deployment may have made its calls larger than the limit.
        found = take_calls(
            calls,
            limits.gather_children,
            limits.batch_bytes,
            may_exceed=lambda: waits.journal.has_wait(name),
        )
    if not isinstance(calls, Iterable) or set(map(type, found)) - {JobCall}:
        wrong = next((each for each in found if type(each) is not JobCall), calls)
        if isinstance(wrong, JobHandle):
            mistake = InvalidOption(
                f"{function} expects job calls, got the handle of a job that is already enqueued",
                hint="replace job.enqueue(...) with job.call(...)",
                argument="calls",
            )
            raise waits.permanent(mistake)  # each retry would enqueue the jobs again
        raise InvalidOption(
            f"{function} expects an iterable of job calls, got {short_repr(wrong)}"
            + ("" if wrong is calls else " among them"),
            hint=f'write {function}("name", calls=[load.call(day) for day in days])',
            argument="calls",
        )
    if any(call.job.transaction for call in found):
        raise InvalidOption(
            f"{function} stores its calls together with the parent's state, not in a transaction",
            hint="remove transaction= from using()",
            argument="calls",
        )
    if any(map(is_debounced, {id(call.options): call.options for call in found}.values())):
        raise InvalidOption(
            f"{function} cannot debounce its calls, because each result belongs to its arguments",
            hint="remove debounce= from using(), or enqueue the call in a step",
            argument="calls",
        )
    try:
        check_child_count(len(found), limits)
    except LimitExceeded as error:
        waits.permanent(error)
        raise
    return found


def as_children(
    calls: list[JobCall[Any]],
    drafts_for: Callable[[Producer, str, list[Mapping[str, Any]]], list[Draft]],
) -> Children:
    """Return calls in the form in which the host stores them. See `Producer.child_drafts`."""
    indexes: dict[object, int] = {}
    by_queue: dict[tuple[Producer, str], list[JobCall[Any]]] = {}
    keys = [(id(call.job), id(call.options), call.context) for call in calls]
    for call in dict(zip(keys, calls, strict=True)).values():
        by_queue.setdefault((call.job.producer, call.job.queue), []).append(call)
    children = Children(bodies=[call.body for call in calls])
    for (producer, queue), examples in by_queue.items():
        drafts = drafts_for(producer, queue, list(map(put_options, examples)))
        for call, draft in zip(examples, drafts, strict=True):
            indexes[id(call.job), id(call.options), call.context] = len(children.templates)
            children.templates.append((queue, draft))
    children.template_of.extend([indexes[key] for key in keys])
    return children


def stored_children(waits: Waits, name: str, calls: list[JobCall[Any]]) -> Children:
    """Return the calls of a wait as `Children`, or raise LimitExceeded."""
    backend = waits.delivery.backend

    def drafts_for(
        producer: Producer, queue: str, options: list[Mapping[str, Any]]
    ) -> list[Draft]:
        return call_store(waits.delivery, producer.child_drafts, backend, queue, options)

    children = as_children(calls, drafts_for)
    limit = backend.limits.batch_bytes
    if sum(map(len, children.bodies)) > limit or len(msgspec.msgpack.encode(children)) > limit:
        error = LimitExceeded(
            f"the calls of step {name!r} exceed batch_bytes={limit}",
            hint="pass references instead of large arguments, or use several gathers",
            limit="batch_bytes",
        )
        raise waits.permanent(error)
    return children


def with_former_ids(waits: Waits, bodies: list[bytes]) -> Iterator[list[bytes]]:
    """Yield the calls as an imported job has built them from each of its former ids."""
    own = waits.job_id.encode()
    for former in waits.journal.former_ids:
        yield [body.replace(own, former.encode()) for body in bodies]


def child_results(
    waits: Waits,
    wait: WaitRecord,
    calls: list[JobCall[Any]],
    positions: range,
    *,
    return_exceptions: bool = False,
) -> list[Any]:
    """Return the results of the calls at some `positions`, or raise the first failure."""
    backend = waits.delivery.backend
    decoders: dict[int, tuple[ValueCodec, str]] = {}
    for job in {id(call.job): call.job for call in calls}.values():
        what = f"the result of job {job.name!r} in {function_name(wait)} {wait.name!r}"
        decoders[id(job)] = (job.result_codec, what)
    values: list[Any] = []
    mismatches: list[InvalidPayload] = []
    try:
        while (start := positions.start + len(values)) < positions.stop:
            loaded = None if start else waits.journal.child_results.get(wait.id)
            page = (
                ChildPage(loaded, {})
                if loaded
                else call_store(waits.delivery, backend.admin.job_child_results, wait.id, start)
            )
            for index, data in enumerate(page.results[: positions.stop - start]):
                job = calls[start + index].job
                if index not in page.failed:
                    codec, what = decoders[id(job)]
                    redact = partial(waits.redact_for, calls[start + index].body)
                    values.append(_child_value(codec, data, what, redact, mismatches))
                    continue
                error = _child_error(waits, wait, job.name, page.failed[index], data)
                if not return_exceptions:
                    raise waits.failure(wait, error)
                waits.journal.note_failure(error, "returned", wait.name)
                values.append(error)
    except InvalidPayload as error:
        waits.refuse(error)
    if mismatches and not return_exceptions:  # last, because a parent can compensate a failure
        raise waits.permanent(mismatches[0])
    _check_item_order(waits, wait, calls, enumerate(values, positions.start))
    return values


def _check_item_order(
    waits: Waits,
    wait: WaitRecord,
    calls: list[JobCall[Any]],
    results: Iterable[tuple[int, object]],
) -> None:
    """Fail the job if the items of `results` can belong to another order of an argument."""
    stored = stored_item_orders(wait.digest)
    # `accepts` comes first, because it records the operator's decision for later runs.
    if not stored or waits.journal.accepts(f"order of {wait.name}"):
        return
    if has_reordered_result(stored, calls, results):
        waits.refuse(reordered_list(wait))


def _child_value(
    codec: ValueCodec,
    data: bytes,
    what: str,
    redact: Callable[[str], str],
    mismatches: list[InvalidPayload],
) -> object:
    """Return a child's result, or the error of one that never matched its return annotation."""
    try:
        return decode_result(codec, data, what, redact)
    except InvalidPayload as error:
        if not is_mismatch(data):  # the annotation has changed, so a replay must not continue
            raise
        error.hint = "correct the annotation, and then redrive the parent if it has failed"
        mismatches.append(error)
        return error


def _child_error(waits: Waits, wait: WaitRecord, job: str, seq: int, data: bytes) -> JobError:
    backend = waits.delivery.backend
    failure = msgspec.json.decode(data, type=ChildFailure)
    id_ = failure.former_id or backend.ids.encode(failure.first_seq or seq)
    error = job_error(job, id_, failure.state, failure.reason, failure.error, backend.path)
    if isinstance(error, JobFailed):
        failed = f"{wait.failed} of {wait.total} calls of gather {wait.name!r} did not succeed"
        if wait.signals is not None:
            failed = f"this call was the first to end in first({wait.name!r})"
        error.hint = (
            f"{failed}; if the parent has failed too, fix the cause, then repeat "
            f"{'them' if wait.signals is None else 'it'} with "
            f"{redrive_command(waits.job_id, backend.path)}"
        )
    return error
