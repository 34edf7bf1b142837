"""`JobProducer`: stores the calls of jobs."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TypeVar

import msgspec

from embedq.broker.async_variant import async_variant
from embedq.broker.backend import Backend
from embedq.broker.jobs.failure_handlers import inherited_headers
from embedq.errors import InvalidOption
from embedq.jobs.call_batch import CallBatch
from embedq.jobs.declaring.declared import DeclaredJobs
from embedq.jobs.declaring.job import JobCall
from embedq.jobs.declaring.unique_keys import with_caller
from embedq.jobs.handle import JobHandle, handles_for
from embedq.jobs.interfaces import BatchProducer, JobBroker
from embedq.jobs.queues import JobQueues
from embedq.message import Draft
from embedq.policy import Duration
from embedq.telemetry.propagation import Captured, capture, current_headers, with_headers
from embedq.workers.reporting.running_job import CURRENT_JOB, job_in

R = TypeVar("R")


class JobProducer:
    """Enqueues the calls of one broker's jobs: one call, several calls, or a batch."""

    def __init__(
        self, broker: JobBroker, batches: BatchProducer, declared: DeclaredJobs, queues: JobQueues
    ) -> None:
        self._broker = broker
        self._batches = batches
        self._declared = declared
        self._queues = queues

    def put(
        self, queue: str, body: msgspec.Raw, options: Mapping[str, Any], transaction: object
    ) -> JobHandle[Any]:
        """Store an encoded call. See `Job.enqueue`."""
        holder = self._broker.holder
        if holder.variables or job_in(CURRENT_JOB) is not None:
            [options] = self._with_context([options])
        if "unique_key" in options:
            [options] = with_caller([options])
        transaction = self._broker.transactions.transaction_for(transaction)
        if transaction is not None:
            batches = {queue: ([bytes(body)], [options])}
            [receipt] = self._batches.put_in_outbox(batches, None, transaction)
        else:
            self._queues.register(queue)
            target = self._declared.queues.get(queue) or self._queues.other_queue(queue)
            receipt = target.put(body, transaction=False, **options)
        if holder.runtime.is_eager:
            holder.runtime.run_due_jobs()
        return handles_for(self._broker, self._declared.result_codec, [receipt])[0]

    async def aput(
        self, queue: str, body: msgspec.Raw, options: Mapping[str, Any], transaction: object
    ) -> JobHandle[Any]:
        """Async variant of `put`."""
        holder = self._broker.holder
        if holder.variables or job_in(CURRENT_JOB) is not None:
            [options] = self._with_context([options])
        if "unique_key" in options:
            [options] = with_caller([options])
        transaction = await self._broker.transactions.atransaction_for(transaction)
        if transaction is not None:
            batches = {queue: ([bytes(body)], [options])}
            [receipt] = await self._batches.aput_in_outbox(batches, None, transaction)
        else:
            await self._queues.aregister(queue)
            target = self._declared.queues.get(queue) or self._queues.other_queue(queue)
            receipt = await target.aput(body, transaction=False, **options)
        if holder.runtime.is_eager:
            await holder.runtime.arun_due_jobs()
        return handles_for(self._broker, self._declared.result_codec, [receipt])[0]

    def enqueue_many(
        self,
        calls: Iterable[JobCall[R]],
        *,
        timeout: Duration | None,
        transaction: object,
    ) -> list[JobHandle[R]]:
        """Store calls in one commit. See `Jobs.enqueue_many`."""
        batch = CallBatch(calls, self, self._broker.holder.limits)
        if not batch.by_queue:
            return []
        transaction = self._broker.transactions.transaction_for(batch.transaction(transaction))
        batches = {
            name: (bodies, with_caller(self._with_context(options)))
            for name, (bodies, options) in batch.by_queue.items()
        }
        if transaction is not None:
            receipts = self._batches.put_in_outbox(batches, timeout, transaction)
        else:
            for queue in batches:
                self._queues.register(queue)
            receipts = self._batches.put(batches, timeout)
        self._broker.holder.runtime.run_due_jobs()
        return handles_for(
            self._broker, self._declared.result_codec, batch.in_call_order(receipts)
        )

    async def aenqueue_many(
        self,
        calls: Iterable[JobCall[R]],
        *,
        timeout: Duration | None,
        transaction: object,
    ) -> list[JobHandle[R]]:
        """Async variant of `enqueue_many`."""
        batch = CallBatch(calls, self, self._broker.holder.limits)
        if not batch.by_queue:
            return []
        transaction = await self._broker.transactions.atransaction_for(
            batch.transaction(transaction)
        )
        batches = {
            name: (bodies, with_caller(self._with_context(options)))
            for name, (bodies, options) in batch.by_queue.items()
        }
        if transaction is not None:
            receipts = await self._batches.aput_in_outbox(batches, timeout, transaction)
        else:
            for queue in batches:
                await self._queues.aregister(queue)
            receipts = await self._batches.aput(batches, timeout)
        await self._broker.holder.runtime.arun_due_jobs()
        return handles_for(
            self._broker, self._declared.result_codec, batch.in_call_order(receipts)
        )

    def enqueue_batch(self, calls: Iterable[JobCall[R]]) -> JobHandle[list[R]]:
        """Store calls as the children of one job. See `Jobs.enqueue_batch`."""
        handle = self._store_batch(self._checked_batch(calls))
        self._broker.holder.runtime.run_due_jobs()
        return handle

    async def aenqueue_batch(self, calls: Iterable[JobCall[R]]) -> JobHandle[list[R]]:
        """Async variant of `enqueue_batch`."""
        handle = await async_variant(JobProducer._store_batch)(self, self._checked_batch(calls))
        await self._broker.holder.runtime.arun_due_jobs()
        return handle

    def _checked_batch(self, calls: Iterable[JobCall[Any]]) -> CallBatch:
        return CallBatch(calls, self, self._broker.holder.limits, "enqueue_batch")

    def _store_batch(self, batch: CallBatch) -> JobHandle[Any]:
        from embedq.jobs.batches.batch import store_batch  # noqa: PLC0415  # lazy import

        return JobHandle(
            self._broker, store_batch(self._broker, batch), self._declared.result_codec
        )

    def child_drafts(
        self, backend: Backend, queue: str, options: Sequence[Mapping[str, Any]]
    ) -> list[Draft]:
        """Return a draft without a body for each set of options, for a gather on `backend`."""
        if self._broker.backend.ids.encode(1) != backend.ids.encode(1):
            raise InvalidOption(
                f"the child jobs of queue {queue!r} belong to another database than their parent",
                hint="declare the parent and its children on the same broker",
                argument="calls",
            )
        self._queues.register(queue)
        return self._batches.templates(queue, self._with_context([*options]))

    def capture_context(self) -> Captured:
        """Return the current values of the propagated variables, for a `JobCall`."""
        return capture(variables) if (variables := self._broker.holder.variables) else ()

    def _with_context(self, options: list[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        """Add the headers that calls inherit from their caller."""
        headers = current_headers(self._broker.holder.variables)
        if (running := job_in(CURRENT_JOB)) is not None:
            headers |= inherited_headers(running.headers)
        if not headers:
            return options
        shared = {id(each): each for each in options}  # calls with one object share a draft
        merged = {key: with_headers(each, headers) for key, each in shared.items()}
        return [merged[id(each)] for each in options]
