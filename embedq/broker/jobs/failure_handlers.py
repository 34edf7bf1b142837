"""Enqueues the failure handlers of a job in the commit that dead-letters it.

A handler's call carries a *chain*: the `job` of each declaration that has led to it. A declaration
does not apply to a call that has it in its chain, so failing handlers cannot form a loop.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from embedq.broker.core import Core, StoreOnlyTask
from embedq.broker.encoding import row_from_draft
from embedq.broker.jobs.calls import job_name
from embedq.broker.put import RowsPut
from embedq.headers import decode_headers
from embedq.message import Draft
from embedq.propagation import HEADER_PREFIX
from embedq.storage.ops import Transaction
from embedq.storage.ops.failure_handlers import SaveFailureHandlers
from embedq.storage.read import jobs as job_queries
from embedq.storage.read.failure_handlers import EVERY_JOB, FailureHandler, failure_handlers
from embedq.storage.read.jobs import JobRecord
from embedq.storage.rows import Row

#: The chain as a JSON list.
CHAIN_HEADER: Final = "embedq-failure-chain"
_decode_call = msgspec.json.Decoder(dict[str, object]).decode


def save_handlers(engine: Core, declared: list[FailureHandler], modules: list[str] | None) -> None:
    """Implement `Admin.job_save_failure_handlers`."""
    stored = engine.reader.read(failure_handlers)
    keys = {(each.job, each.handler) for each in declared}
    removed = [x for x in stored if x.module in (modules or ()) and (x.job, x.handler) not in keys]
    changed = [each for each in declared if each not in stored]
    if changed or removed:
        engine.writer.run(
            StoreOnlyTask(SaveFailureHandlers(changed, removed, modules is not None))
        )


def inherited_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers that a running job with `headers` gives to the calls that it enqueues.

    A handler for all jobs would otherwise be called for the failure of its own work, forever.
    """
    return {CHAIN_HEADER: _encode_chain([EVERY_JOB])} if EVERY_JOB in _chain(headers) else {}


def enqueue_handlers(engine: Core, tx: Transaction, seqs: list[int]) -> None:
    """Store the calls for new dead letters, even in a full queue. See `DeadJobs`."""
    handlers, now = failure_handlers(tx.connection), engine.now_ms()
    rows: dict[str, list[Row]] = {}
    for record in _handled_jobs(tx, seqs, {each.job for each in handlers}, now):
        for name, draft in _calls(engine, record, handlers):
            rows.setdefault(name, []).append(row_from_draft(draft, now))
    for name, own in rows.items():
        queue = engine.queues.get(name)
        if queue is not None and queue.id in tx.catalogue.queues:  # otherwise it was deleted
            put = RowsPut(engine, queue, own, now)
            put.op.execute(tx)
            tx.dead_jobs.after_commit.append(put.apply)


def _handled_jobs(
    tx: Transaction, seqs: list[int], jobs: set[str], now: int
) -> Iterator[JobRecord]:
    for seq, body in job_queries.failed_calls(tx.connection, seqs) if jobs else ():
        is_handled = EVERY_JOB in jobs or job_name(body) in jobs
        if is_handled and (record := job_queries.get_job(tx.connection, seq, now)) is not None:
            yield record


def _calls(
    engine: Core, record: JobRecord, handlers: Sequence[FailureHandler]
) -> Iterator[tuple[str, Draft]]:
    """Yield the queue and the call of each handler that applies to a failed job."""
    from embedq.broker.jobs.status import job_status  # noqa: PLC0415  # lazy import

    try:
        headers = decode_headers(record.headers or b"\x80")
    except (ValueError, TypeError):  # the message is corrupt
        headers, record = {}, replace(record, headers=None)
    if not isinstance(record.body, bytes):
        record = replace(record, body=None)
    chain, status = _chain(headers), job_status(record, engine.ids)
    context = {name: value for name, value in headers.items() if name.startswith(HEADER_PREFIX)}
    called = set()
    for each in handlers:
        applies = each.job in {record.name, EVERY_JOB} and each.job not in chain
        if applies and each.handler not in called:
            called.add(each.handler)
            draft, longer = each.message, {CHAIN_HEADER: _encode_chain([*chain, each.job])}
            body = msgspec.json.encode(_decode_call(draft.body) | {"args": [status]})
            all_headers = {**context, **(draft.headers or {}), **longer}
            yield each.queue, replace(draft, body=body, headers=all_headers)


def _chain(headers: Mapping[str, str]) -> list[str]:
    try:
        return msgspec.json.decode(headers.get(CHAIN_HEADER, "[]"), type=list[str])
    except ValueError:  # any producer can set the header
        return []


def _encode_chain(chain: list[str]) -> str:
    return msgspec.json.encode(chain).decode()
