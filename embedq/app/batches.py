"""Stores encoded JSON messages for several queues, each with its own options, in one commit."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import islice, repeat
from typing import TYPE_CHECKING, Any, cast

from msgspec.structs import replace

from embedq import tracing
from embedq.app.options import PutOptions, make_draft, timeout_seconds
from embedq.app.transactions import Transactions
from embedq.errors import QueueNotFound
from embedq.limits import Limits
from embedq.message import Draft, Receipt
from embedq.node.backend import BackendHolder
from embedq.payload import JSON
from embedq.policy import Duration

if TYPE_CHECKING:
    from embedq.broker.backend import Backend, QueueHandle
    from embedq.jobs.interfaces import Batches
    from embedq.outbox.registry import Outboxes

_Drafts = list[tuple["QueueHandle", list[Draft]]]


class BatchProducer:
    """Implements `jobs.interfaces.BatchProducer`."""

    def __init__(self, holder: BackendHolder, transactions: Transactions) -> None:
        self._holder = holder
        self._transactions = transactions

    def put(self, batches: Batches, timeout: Duration | None) -> list[Receipt]:
        """Store the messages and return their receipts, queue by queue."""
        seconds = timeout_seconds(timeout)
        try:
            return self._put(batches, seconds)
        except QueueNotFound:  # another broker has deleted a queue
            self._forget(batches)
            return self._put(batches, seconds)

    def _put(self, batches: Batches, timeout: float | None) -> list[Receipt]:
        backend = self._holder.backend
        queues = [self._holder.open_for_put(name)[1] for name in batches]
        if len(queues) == 1 and timeout is None and not tracing.tracer:
            [(bodies, options)] = batches.values()
            if not any(options):
                seqs = backend.put_many(queues[0], bodies, JSON)
                return list(map(Receipt, repeat(backend.ids), seqs))
        with _traced_drafts(backend, queues, batches) as (drafts, receipts):
            if len(drafts) == 1:
                receipts.extend(backend.put_drafts(*drafts[0], timeout))
            else:
                receipts.extend(backend.put_batches(drafts, timeout))
        return receipts

    async def aput(self, batches: Batches, timeout: Duration | None) -> list[Receipt]:
        """Async variant of `put`."""
        seconds = timeout_seconds(timeout)
        try:
            return await self._aput(batches, seconds)
        except QueueNotFound:
            self._forget(batches)
            return await self._aput(batches, seconds)

    async def _aput(self, batches: Batches, timeout: float | None) -> list[Receipt]:
        opened = [await self._holder.aopen_for_put(name) for name in batches]
        backend, queues = opened[0][0], [queue for _, queue in opened]
        with _traced_drafts(backend, queues, batches) as (drafts, receipts):
            if len(drafts) == 1:
                receipts.extend(await backend.aput_drafts(*drafts[0], timeout))
            else:
                receipts.extend(await backend.aput_batches(drafts, timeout))
        return receipts

    def templates(self, queue: str, options: Sequence[Mapping[str, Any]]) -> list[Draft]:
        """Declare a queue, and return a draft without a body for each set of options."""
        backend, handle = self._holder.open_for_put(queue)
        try:
            backend.admin.info(queue)
        except QueueNotFound:  # another broker has deleted it
            self._holder.forget_queue(queue)
            backend, handle = self._holder.open_for_put(queue)
        batch = {queue: ([b""] * len(options), list(options))}
        with _traced_drafts(backend, [handle], batch) as (drafts, _):
            return drafts[0][1]

    def put_in_outbox(
        self, batches: Batches, timeout: Duration | None, transaction: object
    ) -> list[Receipt]:
        """Insert the messages in a transaction and return their receipts, queue by queue."""
        outboxes, drafts = self._outbox_drafts(batches, timeout)
        return outboxes.insert(transaction, drafts, is_job=True)

    async def aput_in_outbox(
        self, batches: Batches, timeout: Duration | None, transaction: object
    ) -> list[Receipt]:
        """Async variant of `put_in_outbox`."""
        outboxes, drafts = self._outbox_drafts(batches, timeout)
        return await outboxes.ainsert(transaction, drafts, is_job=True)

    def _outbox_drafts(
        self, batches: Batches, timeout: Duration | None
    ) -> tuple[Outboxes, dict[str, list[Draft]]]:
        timeout_seconds(timeout)  # only validated, because an outbox never waits for space
        outboxes = cast("Outboxes", self._transactions.outboxes)
        now, limits = outboxes.now_ms(), self._holder.limits
        drafts = {name: _make_drafts(*batch, now, 0, limits) for name, batch in batches.items()}
        return outboxes, drafts

    def _forget(self, batches: Batches) -> None:
        for name in batches:
            self._holder.forget_queue(name)


@contextmanager
def _traced_drafts(
    backend: Backend, queues: Sequence[QueueHandle], batches: Batches
) -> Iterator[tuple[_Drafts, list[Receipt]]]:
    """Yield the drafts of each queue and a list for all receipts, in a send span per queue."""
    now = backend.now_ms()
    drafts = [
        (queue, _make_drafts(*batch, now, queue.policy.dedup_window_ms, backend.limits))
        for queue, batch in zip(queues, batches.values(), strict=True)
    ]
    receipts: list[Receipt] = []
    with ExitStack() as stack:
        spans = [
            stack.enter_context(tracing.send_span(queue.name, messages, backend.limits))
            for queue, messages in drafts
        ]
        yield drafts, receipts
        remaining = iter(receipts)
        for span, (_, messages) in zip(spans, drafts, strict=True):
            span.extend(islice(remaining, len(messages)))


def _make_drafts(
    bodies: Sequence[bytes],
    options: Sequence[Mapping[str, Any]],
    now: int,
    window: int,
    limits: Limits,
) -> list[Draft]:
    templates: dict[int, Draft] = {}  # the calls of one job usually share their options
    drafts = []
    for body, each in zip(bodies, options, strict=True):
        template = templates.get(id(each))
        if template is None:
            template = make_draft(JSON, b"", now, window, cast("PutOptions", each), limits)
            templates[id(each)] = template
        drafts.append(replace(template, body=body))
    return drafts
