"""Enqueues the failure handlers of a job in the commit that dead-letters it.

A handler's call carries a *chain*: the `job` of each declaration that has led to it. A declaration
does not apply to a call that has it in its chain, so failing handlers cannot form a loop.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Final

import msgspec
from msgspec.structs import replace

from embedq.broker.core import Core, StoreOnlyTask
from embedq.broker.jobs.calls import job_name
from embedq.broker.jobs.declarations import Client, caller
from embedq.broker.puts.encoding import row_from_draft
from embedq.broker.puts.put import RowsPut
from embedq.envelope.headers import decode_headers
from embedq.message import Draft
from embedq.storage.ops import Transaction
from embedq.storage.ops.failure_handlers import SaveFailureHandlers
from embedq.storage.read import jobs as job_queries
from embedq.storage.read.failure_handlers import EVERY_JOB, FailureHandler, failure_handlers
from embedq.storage.read.jobs import JobRecord
from embedq.storage.rows import Row
from embedq.support.locks import new_lock
from embedq.telemetry.propagation import HEADER_PREFIX

#: The chain as a JSON list.
CHAIN_HEADER: Final = "embedq-failure-chain"
_decode_call = msgspec.json.Decoder(dict[str, object]).decode
_key = attrgetter("job", "handler")
_log = logging.getLogger("embedq.jobs")


class StoredHandlers:
    """Stores failure handlers, and keeps those that a connected worker declares. Thread-safe."""

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._lock = new_lock()  # precedes the writer lock
        self._by_worker: dict[Client | None, list[FailureHandler]] = {}

    def save(self, declared: list[FailureHandler], modules: list[str] | None) -> None:
        """Implement `Admin.job_save_failure_handlers`."""
        stored = self._engine.reader.read(failure_handlers)
        if changed := [each for each in declared if each not in stored]:
            operation = SaveFailureHandlers(changed, [], overwrite=modules is not None)
            self._engine.writer.run(StoreOnlyTask(operation))
        if modules:
            self.renew(declared, [each for each in stored if each.module in modules])

    def renew(
        self, declared: list[FailureHandler], dropped: list[FailureHandler]
    ) -> list[FailureHandler]:
        """Implement `Admin.job_renew_failure_handlers`."""
        with self._lock:
            workers = {**self._by_worker, caller.get(): declared}
            self._by_worker = {w: own for w, own in workers.items() if w is None or not w.ended}
            needed = {_key(each) for own in self._by_worker.values() for each in own}
            stored = {_key(each): each for each in self._engine.reader.read(failure_handlers)}
            missing = [each for each in declared if _key(each) not in stored]
            unneeded = (stored.keys() & map(_key, dropped)) - needed
            removed = [stored.pop(key) for key in sorted(unneeded)]
            if missing or removed:
                operation = SaveFailureHandlers(missing, removed, overwrite=True)
                self._engine.writer.run(StoreOnlyTask(operation))
        for each in removed:
            _log.warning(
                "removed failure handler %r of %s, because no running worker declares it",
                each.handler,
                f"job {each.job!r}" if each.job else "all jobs",
            )
        return [*stored.values()]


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
    if not jobs:
        return
    for seq, body in job_queries.failed_calls(tx.connection, seqs):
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
