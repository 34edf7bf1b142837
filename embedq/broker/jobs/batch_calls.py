"""Store a batch: a job whose only wait is a gather of its calls. See also `batch_runs`."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from embedq.broker.core import Core
from embedq.broker.jobs.suspension import Children, WaitRequest, child_rows
from embedq.broker.puts.encoding import row_from_draft
from embedq.broker.puts.multi_put import MultiQueueRequest
from embedq.broker.puts.put import RowsPut
from embedq.broker.queues.registry import ensure_group, ensure_queue
from embedq.broker.recovery.call_records import commit_once, current_call
from embedq.broker.state import QueueState
from embedq.message import Draft
from embedq.names import BATCH_QUEUE
from embedq.payload import JSON
from embedq.policy import QueuePolicy
from embedq.storage.ops import Op
from embedq.storage.ops.batches import OpenBatch
from embedq.storage.read.batches import BATCH_WAIT, BatchBody
from embedq.storage.read.jobs import JOB_GROUP
from embedq.storage.rows import Row
from embedq.storage.writer import Task


def enqueue_batch(engine: Core, body: BatchBody, children: Children) -> int:
    """Implement `Admin.job_enqueue_batch`."""
    if committed := current_call.get().record:
        return committed[0]
    request = WaitRequest(BATCH_WAIT, "gather", total=len(children.bodies))
    calls = child_rows(engine, request, children)
    # The application's defaults, such as `max_length`, are not meant for this queue.
    queue = engine.queues.get(BATCH_QUEUE) or ensure_queue(engine, BATCH_QUEUE, QueuePolicy())
    ensure_group(engine, queue, JOB_GROUP, "auto")
    task = _EnqueueBatchTask(engine, queue, body, calls)
    commit_once(engine, task, lambda: None if task.is_refused else task.seq)
    task.raise_if_refused()
    engine.maintenance.run_batches()
    return task.seq


class _EnqueueBatchTask(Task):
    """Store the calls, the batch and its gather, or nothing if a queue is full."""

    exclusive = True

    def __init__(
        self,
        engine: Core,
        queue: QueueState,
        body: BatchBody,
        calls: list[tuple[QueueState, Row]],
    ) -> None:
        super().__init__(sum(len(row.body) + 64 for _, row in calls))
        now = engine.now_ms()
        # Attempts are unlimited, because only a failure of the host can end one.
        draft = Draft(msgspec.json.encode(body), JSON, max_attempts=0)
        self._batch = RowsPut(engine, queue, [row_from_draft(draft, now)], now)
        self._positions: dict[QueueState, list[int]] = {}
        for position, (target, _) in enumerate(calls):
            self._positions.setdefault(target, []).append(position)
        rows = [(each, [calls[n][1] for n in own]) for each, own in self._positions.items()]
        self._request = MultiQueueRequest(engine, rows, 0, now) if rows else None
        self._calls = None if self._request is None else self._request.next_task(None)
        self._prepared: list[Task] = []

    @property
    def is_refused(self) -> bool:
        return self._calls is not None and self._calls.full

    @property
    def seq(self) -> int:
        return self._batch.op.seqs[0]

    def raise_if_refused(self) -> None:
        if self._request is not None and self._calls is not None:
            self._request.is_stored(self._calls)

    def prepare(self) -> Sequence[Op]:
        ops: list[Op] = []
        opening = OpenBatch(self._batch.op, [])
        self._prepared = []
        if self._calls is not None:
            self._prepared.append(self._calls)
            ops += self._calls.prepare()
            if self._calls.full:
                return ops
            opening.calls += zip(self._calls.puts, self._positions.values(), strict=True)
        # The batch has the highest seq, so that lists show it above its calls.
        self._prepared.append(self._batch)
        return [*ops, *self._batch.prepare(), opening]

    def apply(self) -> None:
        for task in self._prepared:
            task.apply()

    def undo(self) -> None:
        for task in reversed(self._prepared):
            task.undo()
