"""The host's side of `gather`, `wait_for`, `sleep`, `first`, `continue_as` and signals."""

from __future__ import annotations

from collections.abc import Sequence
from zlib import crc32

import msgspec
from msgspec.structs import replace

from embedq.broker.core import CompositeTask, Core
from embedq.broker.dead_letters import RedriveTask
from embedq.broker.jobs.tasks import commit_fenced, stale_attempt
from embedq.broker.limits.limiter import Limiter
from embedq.broker.puts.encoding import body_too_large, row_from_draft
from embedq.broker.puts.put import RowsPut
from embedq.broker.queues.registry import get_group, get_queue
from embedq.broker.settlement.retries import delays_others
from embedq.broker.state import GroupState, Lease, QueueState, WaitingRun
from embedq.errors import InvalidOption, LimitExceeded
from embedq.limits import Limits
from embedq.message import Draft
from embedq.names import check_key
from embedq.storage.database import Connection
from embedq.storage.ops import CheckWaits, LinkChildren, Op, OpenWait, Suspend
from embedq.storage.ops.journal import Continue
from embedq.storage.ops.start_markers import DeleteStartMarker
from embedq.storage.ops.timeline import SaveWorkflowStart
from embedq.storage.ops.workflows import AbandonWaits
from embedq.storage.read import journal, repetition, workflows as workflow_queries
from embedq.storage.read.jobs import JOB_GROUP
from embedq.storage.read.workflows import StoredWaitKind, WaitRecord
from embedq.storage.rows import Row
from embedq.storage.writer import Task
from embedq.support.stored_result import STORED_BYTES_MAX, plain_json

_Rows = list[tuple[QueueState, Row]]


class WaitRequest(msgspec.Struct, frozen=True):
    """A wait that a job has reached. `total` and `digest` describe the calls of a gather.

    The time `until` replaces `timeout_ms`. A backoff has no `position`. A gather with `signals`
    is a `first`. `turn` is 0 if its outcome takes a turn.
    With `is_interrupted`, the wait raises the cancellation that other tasks have received.
    """

    name: str
    kind: StoredWaitKind
    timeout_ms: int | None = None
    total: int = 0
    digest: str = ""
    until: int | None = None
    position: int | None = None
    signals: list[str] | None = None
    turn: int | None = None
    is_interrupted: bool = False
    #: The step that contains it, and the digests of its callers that are not stored yet.
    parent: str | None = None
    code: journal.StoredCode | None = None


class Children(msgspec.Struct, frozen=True):
    """The calls of a gather, in order.

    Calls usually share their queue and options, so each has a body and an index into `templates`.
    """

    templates: list[tuple[str, Draft]] = []
    template_of: list[int] = []
    bodies: list[bytes] = []


class Opening(msgspec.Struct, frozen=True):
    """A wait to open. `children` is None if an earlier request has stored them."""

    request: WaitRequest
    children: Children | None = None


class EndedWaits(msgspec.Struct, frozen=True):
    """The waits that a job has not received yet, in order, and whether to start its cleanup."""

    waits: list[WaitRecord]
    is_cleanup_requested: bool


def check_child_count(count: int, limits: Limits) -> None:
    """Raise LimitExceeded if a gather has too many calls."""
    if count > limits.gather_children:
        raise LimitExceeded(
            f"gather accepts at most gather_children={limits.gather_children} calls",
            hint="use several gathers, or children that gather a part each",
            limit="gather_children",
        )


def check_signal(name: str, value: bytes, limits: Limits) -> None:
    """Raise InvalidName or LimitExceeded unless a signal can be stored."""
    check_key(name, "signal name")
    if (size := len(plain_json(value))) > limits.signal_bytes:
        problem = f"has {size} bytes, which exceeds signal_bytes={limits.signal_bytes}"
    elif len(value) > STORED_BYTES_MAX:
        problem = f"exceeds {STORED_BYTES_MAX} bytes together with its types"
    else:
        return
    raise LimitExceeded(
        f"signal {name!r} {problem}",
        hint="write the data to a file or a database and send its location",
        limit="signal_bytes",
    )


def enter_wait(
    engine: Core, queue: str, seq: int, token: int, request: WaitRequest
) -> WaitRecord | None:
    """Implement `Admin.job_enter_wait`."""
    read, state = engine.reader.read, get_queue(engine, queue)
    wait = read(workflow_queries.get_wait, seq, request.name)
    lease = get_group(state, JOB_GROUP).leases.get(seq)
    # After a failed attempt, the job is suspended anyway, which starts its attempts again.
    if wait is None and (lease is None or lease.attempt == 1):
        is_cancelled = read(journal.get_state, seq).cleanup == "requested"
        if is_cancelled:
            request = replace(request, total=0)
        signals = [request.name] if request.kind == "signal" else request.signals or []
        has_signal = bool(signals and read(workflow_queries.earliest_signal, seq, signals))
        is_empty = request.kind == "gather" and request.signals is None
        if is_cancelled or (not request.total and (is_empty or has_signal)):
            opened = _open_op(engine, seq, request, [state])
            commit_fenced(engine, queue, seq, token, opened, CheckWaits([opened]))
            wait = read(workflow_queries.get_wait, seq, request.name)
    return wait


def open_waits(
    engine: Core,
    queue: str,
    seq: int,
    token: int,
    waits: list[Opening],
    abandoned: list[str],
    *,
    suspends: bool,
) -> None:
    """Implement `Admin.job_open_waits`."""
    if not waits:
        raise InvalidOption("expected at least one wait")
    group = get_group(get_queue(engine, queue), JOB_GROUP)
    rows = [(each.request, child_rows(engine, each.request, each.children)) for each in waits]
    task = _OpenWaitsTask(engine, group, seq, token, rows, abandoned, suspends=suspends)
    engine.writer.run(task)
    if task.lease is None:
        raise stale_attempt(engine, seq)


def ended_waits(db: Connection, seq: int, nested: list[str]) -> EndedWaits:
    """Implement `Admin.job_ended_waits`."""
    found = [wait for name in nested if (wait := workflow_queries.get_wait(db, seq, name))]
    waits = workflow_queries.ended_in_order(db, seq)
    waits += [replace(wait, value=None) for wait in found if wait.state != "open"]
    return EndedWaits(waits, journal.get_state(db, seq).cleanup == "requested")


def report_waiting(engine: Core, queue: str, seq: int, token: int, run: WaitingRun) -> bool:
    """Implement `Admin.job_report_waiting`."""
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        group = get_group(get_queue(engine, queue), JOB_GROUP)
        if (lease := group.leases.get(seq)) is None or lease.counter != token:
            raise stale_attempt(engine, seq)
        runs = group.waiting_runs = {k: v for k, v in group.waiting_runs.items() if k.is_held}
        if runs.get(lease) != run:
            runs[lease] = run
            group.wake_for_slot()
            group.queue.joiners.wake_all()
        limiter = group.index.limiter
        if run.slot != "requested":
            is_needed = run.slot == "held" and (
                any(each.slot == "requested" for each in runs.values())
                or (isinstance(limiter, Limiter) and limiter.delays_peers(seq))
            )
            return not (is_needed or delays_others(engine, lease))
        if not isinstance(limiter, Limiter) or engine.writer.change(lambda: limiter.has_slot(seq)):
            del runs[lease]
        return lease not in runs


def continue_as(
    engine: Core, queue: str, seq: int, token: int, body: bytes, headers: dict[str, str]
) -> None:
    """Implement `Admin.job_continue`."""
    state = get_queue(engine, queue)
    if len(body) > engine.limits.body_bytes:
        raise body_too_large(state, len(body), engine.limits)
    task = _ContinueTask(engine, get_group(state, JOB_GROUP), seq, token, body, headers)
    engine.writer.run(task)
    if task.lease is None:
        raise stale_attempt(engine, seq)


def _open_op(engine: Core, seq: int, request: WaitRequest, queues: list[QueueState]) -> OpenWait:
    now = engine.now_ms()
    deadline = None if request.timeout_ms is None else now + request.timeout_ms
    if request.until is not None:
        deadline = request.until
    name, total, ids = request.name, request.total, [queue.id for queue in queues]
    signals = None if request.signals is None else msgspec.json.encode(request.signals).decode()
    return OpenWait(
        *(seq, name, request.kind, now, deadline, total, request.digest, ids, request.position),
        *(signals, request.turn, request.is_interrupted, request.parent, request.code),
    )


def child_rows(engine: Core, request: WaitRequest, children: Children | None) -> _Rows:
    """Return the queue and the storage row of each child."""
    if children is None:
        return []
    check_child_count(request.total, engine.limits)
    if not request.total == len(children.bodies) == len(children.template_of):
        raise InvalidOption(f"expected {request.total} calls, each with a body and a template")
    now, templates = engine.now_ms(), []
    for name, draft in children.templates:
        row = row_from_draft(draft, now)
        templates.append((get_queue(engine, name), row.kind, row.crc, row[2:8], row[9:]))
    rows = []
    for index, body in zip(children.template_of, children.bodies, strict=True):
        queue, kind, crc, options, keys = templates[index]
        if len(body) > engine.limits.body_bytes:
            raise body_too_large(queue, len(body), engine.limits)
        rows.append((queue, Row._make((kind, crc32(body, crc), *options, body, *keys))))
    return rows


class _EndRunTask(Task):
    """End a job's lease without using an attempt, and leave the job to the workflow tracker."""

    exclusive = True  # `prepare` reads the wait from the store
    _suspends = True

    def __init__(self, engine: Core, group: GroupState, seq: int, token: int, size: int) -> None:
        super().__init__(size)
        self._engine = engine
        self._group = group
        self._seq = seq
        self._token = token
        #: The lease that the task has ended, or None if the token is stale.
        self.lease: Lease | None = None

    def prepare(self) -> Sequence[Op]:
        lease = self._group.leases.get(self._seq)
        self.lease = lease if lease is not None and lease.counter == self._token else None
        if self.lease is None:
            return ()
        ops = self._ops(
            Suspend(self._group.id, self._seq, self.lease.attempt, self._engine.now_ms())
        )
        if self.lease.has_start_marker and self._suspends:
            return [DeleteStartMarker(self._seq), *ops]
        return ops

    def _ops(self, suspension: Suspend) -> Sequence[Op]:
        raise NotImplementedError

    def apply(self) -> None:
        lease, group = self.lease, self._group
        if lease is not None:
            group.remove_lease(lease)
            if lease.key is not None:
                group.index.suspended_keys[lease.seq] = lease.key


class _ContinueTask(_EndRunTask):
    """Replace the call of a job, delete its journal and make it ready, in one commit."""

    def __init__(
        self,
        engine: Core,
        group: GroupState,
        seq: int,
        token: int,
        body: bytes,
        headers: dict[str, str],
    ) -> None:
        super().__init__(engine, group, seq, token, len(body))
        self._body = body
        self._headers = headers

    def _ops(self, suspension: Suspend) -> Sequence[Op]:
        return (suspension, Continue(self._seq, suspension.attempt, self._body, self._headers))


class _OpenWaitsTask(_EndRunTask):
    """Store waits and their children and, if it `suspends` the job, end its lease, in one commit.

    Children are stored even in a full queue: waiting for space would occupy the worker that has to
    make space.
    """

    def __init__(
        self,
        engine: Core,
        group: GroupState,
        seq: int,
        token: int,
        waits: list[tuple[WaitRequest, _Rows]],
        abandoned: list[str],
        *,
        suspends: bool,
    ) -> None:
        super().__init__(engine, group, seq, token, sum(64 * len(rows) for _, rows in waits))
        self._waits = waits
        self._abandoned = abandoned
        self._suspends = suspends
        self._puts: list[Task] = []

    def prepare(self) -> Sequence[Op]:
        self._puts = []
        return super().prepare()

    def _ops(self, suspension: Suspend) -> Sequence[Op]:
        engine, seq, read = self._engine, self._seq, self._engine.reader.read
        has_children = any(rows for _, rows in self._waits)
        is_cancelled = has_children and read(journal.get_state, seq).cleanup == "requested"
        opened: list[OpenWait] = []
        children: list[Op] = []
        for request, rows in self._waits:
            queues = {self._group.queue, *[queue for queue, _ in rows]}
            opened.append(op := _open_op(engine, seq, request, list(queues)))
            if is_cancelled or request.is_interrupted:
                op.total = 0  # `CheckWaits` interrupts it
            elif rows:
                wait = read(workflow_queries.get_wait, seq, request.name)
                is_reopened = wait is not None and wait.state in {"repeat", "cancelled"}
                if wait is None or (is_reopened and not read(repetition.has_winner, seq, wait)):
                    children += self._child_ops(op, rows, wait)
        ops: list[Op] = [AbandonWaits(seq, self._abandoned), *opened]
        ops.append(SaveWorkflowStart(self._group.id, seq))
        if self._suspends:
            ops.append(suspension)
        return [*ops, *children, CheckWaits(opened)]

    def _child_ops(self, opened: OpenWait, rows: _Rows, repeated: WaitRecord | None) -> list[Op]:
        engine, link = self._engine, LinkChildren(opened, [])
        positions: Sequence[int] = range(len(rows))
        tasks: list[Task] = []
        if repeated is not None:
            positions, link.existing, letters = engine.reader.read(repetition.plan, repeated)
            tasks += [
                RedriveTask(engine, queue, own)
                for queue in list(engine.queues.values())
                if (own := [letter for letter in letters if letter.queue == queue.id])
            ]
        by_queue: dict[QueueState, list[int]] = {}
        for position in positions:
            by_queue.setdefault(rows[position][0], []).append(position)
        for queue, each in by_queue.items():
            put = RowsPut(engine, queue, [rows[n][1] for n in each], opened.now)
            put.op.uses_reserve = True  # the children of a running job
            tasks.append(put)
            link.puts.append((put.op, each))
        self._puts += tasks
        return [*CompositeTask(tasks).prepare(), link]

    def apply(self) -> None:
        if self._suspends:
            super().apply()
        CompositeTask(self._puts).apply()

    def undo(self) -> None:
        CompositeTask(self._puts).undo()
