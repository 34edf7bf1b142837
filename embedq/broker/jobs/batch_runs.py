"""Run batches in the host, as a worker would run a job that only calls `gather`.

A run depends only on the stored wait, so any host can repeat it.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import msgspec

from embedq.broker.claims.claim import ClaimRequest, run_claim
from embedq.broker.core import CompositeTask, Core
from embedq.broker.dead_letters import RedriveTask
from embedq.broker.dispositions import RELEASED, AckWithResult, Disposition, Rejected
from embedq.broker.jobs.suspension import Opening, WaitRequest, open_waits
from embedq.broker.jobs.tasks import finish_cleanup
from embedq.broker.queues.registry import find_group
from embedq.broker.settlement.settle import Settlement
from embedq.broker.state import Lease, QueueState
from embedq.errors import EmbedqError, GroupNotFound, StaleLease
from embedq.message import ErrorInfo
from embedq.names import BATCH_QUEUE
from embedq.storage.ops import CheckWaits, LinkChildren, Op, OpenWait
from embedq.storage.read import batches, journal, repetition, workflows
from embedq.storage.read.batches import BATCH_JOB, BATCH_WAIT, BatchBody
from embedq.storage.read.jobs import JOB_GROUP
from embedq.storage.read.workflows import WaitRecord
from embedq.storage.writer import Task


def run_ready(engine: Core, queue: QueueState) -> int:
    """Suspend or finish each batch that is new, resumed or redriven. Return how many failed."""
    if (group := find_group(queue, JOB_GROUP)) is None:
        return 0
    failed = 0
    with suppress(GroupNotFound):
        while leases := run_claim(ClaimRequest(engine, group, (), 1, None, None)):
            try:
                failed += _run(engine, leases[0])
            except StaleLease:  # the batch was cancelled or purged
                continue
            except EmbedqError:
                _settle(engine, leases[0], RELEASED)
                raise
    return failed


def _run(engine: Core, lease: Lease) -> bool:
    """Run one batch, and return whether it has failed because of its calls."""
    seq = lease.seq
    wait = engine.reader.read(workflows.get_wait, seq, BATCH_WAIT)
    state = engine.reader.read(journal.get_state, seq)
    body = None
    with suppress(ValueError):  # any producer can put a malformed body
        body = msgspec.json.decode(lease.message.body, type=BatchBody)
    if wait is None or body is None:
        detail = "the message is not a batch with stored calls; use jobs.enqueue_batch()"
        _settle(engine, lease, Rejected(detail=detail, by="host"))
    elif wait.state in {"open", "repeat", "cancelled"}:
        if wait.state != "open" and state.cleanup is None:
            engine.writer.run(_RepeatTask(engine, lease))
        opening = Opening(WaitRequest(BATCH_WAIT, "gather", total=wait.total))
        open_waits(engine, BATCH_QUEUE, seq, lease.counter, [opening], [], suspends=True)
    elif wait.state == "interrupted":
        finish_cleanup(engine, BATCH_QUEUE, seq, lease.counter)
    elif wait.has_failed:
        _settle(engine, lease, _rejection(engine, wait, body))
        return True
    else:
        # The results stay with the gather, because each call has its own rules for redaction.
        result = (BATCH_JOB, b"null", wait.started, body.result_ttl_ms)
        duration_ms = max(0, engine.now_ms() - wait.started)
        _settle(engine, lease, AckWithResult(result, duration_ms * 1000))
    return False


def _settle(engine: Core, lease: Lease, disposition: Disposition) -> None:
    engine.writer.run(Settlement(engine, [(lease, disposition)]))


def _rejection(engine: Core, wait: WaitRecord, body: BatchBody) -> Rejected:
    """Return the disposition of a batch, with the error of its first unsuccessful call."""
    detail = f"{wait.total - wait.succeeded} of {wait.total} calls did not succeed"
    message = detail
    traceback = ""
    if found := engine.reader.read(batches.first_failure, wait.id):
        position, seq, failure = found
        name = list(body.kwargs.calls)[body.job_at(position)]
        job_id = failure.former_id or engine.ids.encode(failure.first_seq or seq)
        reason = failure.reason.partition(":")[0]
        outcome = "was cancelled" if failure.state == "cancelled" else f"failed ({reason})"
        message = f"job {name!r} ({job_id}) {outcome}"
        if failure.error is not None:
            message += f"\n{failure.error.type}: {failure.error.message}"
            traceback = failure.error.traceback
    limit = engine.limits.error_bytes
    error = ErrorInfo.capped("embedq.errors.JobFailed", message, traceback, limit=limit)
    return Rejected(detail=detail, error=error, by="host")


class _RepeatTask(Task):
    """Reopen the gather of a redriven batch, and redrive its failed calls.

    A batch does not store the arguments of its calls, so one that was cancelled or removed keeps
    that outcome.
    """

    exclusive = True  # `prepare` reads the wait from the store

    def __init__(self, engine: Core, lease: Lease) -> None:
        super().__init__(64)
        self._engine = engine
        self._lease = lease
        self._redrives = CompositeTask([])

    def prepare(self) -> Sequence[Op]:
        engine = self._engine
        seq = self._lease.seq
        self._redrives = CompositeTask([])
        wait = engine.reader.read(workflows.get_wait, seq, BATCH_WAIT)
        if wait is None or not self._lease.is_held:
            return ()
        missing, existing, letters = engine.reader.read(repetition.plan, wait)
        children = engine.reader.read(workflows.children_of, wait.id)
        existing |= {position: children.get(position, (0, None))[0] for position in missing}
        self._redrives = CompositeTask(
            [
                RedriveTask(engine, queue, own)
                for queue in list(engine.queues.values())
                if (own := [letter for letter in letters if letter.queue == queue.id])
            ]
        )
        queues = [self._lease.group.queue.id, *{letter.queue for letter in letters}]
        opened = OpenWait(seq, BATCH_WAIT, "gather", engine.now_ms(), None, wait.total, "", queues)
        link = LinkChildren(opened, [], existing)
        return [opened, *self._redrives.prepare(), link, CheckWaits([opened])]

    def apply(self) -> None:
        self._redrives.apply()

    def undo(self) -> None:
        self._redrives.undo()
