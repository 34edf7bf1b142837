"""The host's side of `gather`, `wait_for`, `sleep`, `continue_as` and `JobHandle.signal`."""

from __future__ import annotations

from collections.abc import Sequence
from zlib import crc32

import msgspec

from embedq.broker.core import CompositeTask, Core, StoreOnlyTask
from embedq.broker.dead_letters import RedriveTask
from embedq.broker.encoding import body_too_large, row_from_draft
from embedq.broker.jobs.tasks import commit_fenced, stale_attempt
from embedq.broker.put import RowsPut
from embedq.broker.registry import get_group, get_queue
from embedq.broker.state import GroupState, Lease, QueueState
from embedq.errors import InvalidOption, LimitExceeded, UnsupportedOption
from embedq.limits import Limits
from embedq.message import Draft
from embedq.names import check_key
from embedq.storage.ops import CheckWait, LinkChildren, Op, OpenWait, SaveSignal, Suspend
from embedq.storage.ops.journal import Continue
from embedq.storage.ops.workflows import StartDeadlines
from embedq.storage.read import journal, repetition, workflows as workflow_queries
from embedq.storage.read.jobs import JOB_GROUP
from embedq.storage.read.workflows import StoredWaitKind, WaitRecord
from embedq.storage.rows import Row
from embedq.storage.writer import Task


class WaitRequest(msgspec.Struct, frozen=True):
    """A wait that a job has reached. `total` and `digest` describe the calls of a gather.

    The time `until` replaces `timeout_ms`. A worker of release 0.3.0 sends no `position`.
    `concurrent` has the name, kind and timeout of the waits that other tasks have begun.
    """

    name: str
    kind: StoredWaitKind
    timeout_ms: int | None = None
    total: int = 0
    digest: str = ""
    until: int | None = None
    position: int | None = None
    concurrent: list[tuple[str, StoredWaitKind, int]] = []


class Children(msgspec.Struct, frozen=True):
    """The calls of a gather, in order.

    Calls usually share their queue and options, so each has a body and an index into `templates`.
    """

    templates: list[tuple[str, Draft]] = []
    template_of: list[int] = []
    bodies: list[bytes] = []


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
    if len(value) > limits.signal_bytes:
        raise LimitExceeded(
            f"signal {name!r} has {len(value)} bytes, which exceeds "
            f"signal_bytes={limits.signal_bytes}",
            hint="write the data to a file or a database and send its location",
            limit="signal_bytes",
        )


def send_signal(engine: Core, seq: int, name: str, value: bytes) -> bool | None:
    """Implement `Admin.job_signal`."""
    check_signal(name, value, engine.limits)
    op = SaveSignal(seq, name, value, engine.now_ms())
    engine.writer.run(StoreOnlyTask(op, len(value)))
    return op.accepted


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
            request = msgspec.structs.replace(request, total=0)
        if (
            is_cancelled
            or (request.kind == "gather" and not request.total)
            or (request.kind == "signal" and read(workflow_queries.get_signal, seq, request.name))
        ):
            opened = _open_op(engine, seq, request, [state])
            commit_fenced(engine, queue, seq, token, opened, CheckWait(opened))
            wait = read(workflow_queries.get_wait, seq, request.name)
    if wait is not None and wait.state == "interrupted" and request.position is None:
        raise UnsupportedOption(
            "this job was cancelled with cleanup, which needs a worker with embedq 0.4.0 or later",
            hint="upgrade the worker and redrive the job, or cancel it without cleanup",
        )
    return wait


def suspend(
    engine: Core, queue: str, seq: int, token: int, request: WaitRequest, children: Children
) -> None:
    """Implement `Admin.job_suspend`."""
    group = get_group(get_queue(engine, queue), JOB_GROUP)
    task = _SuspendTask(engine, group, seq, token, request, _rows(engine, request, children))
    engine.writer.run(task)
    if task.lease is None:
        raise stale_attempt(engine, seq)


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
    return OpenWait(
        seq, name, request.kind, now, deadline, total, request.digest, ids, request.position
    )


def _rows(engine: Core, request: WaitRequest, children: Children) -> list[tuple[QueueState, Row]]:
    """Return the queue and the storage row of each child."""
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

    __slots__ = ("_engine", "_group", "_seq", "_token", "lease")

    exclusive = True  # `prepare` reads the wait from the store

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
        return self._ops(
            Suspend(self._group.id, self._seq, self.lease.attempt, self._engine.now_ms())
        )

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

    __slots__ = ("_body", "_headers")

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


class _SuspendTask(_EndRunTask):
    """Store a wait and its children and end the job's lease, in one commit.

    Children are stored even in a full queue: waiting for space would occupy the worker that has to
    make space.
    """

    __slots__ = ("_puts", "_request", "_rows")

    def __init__(
        self,
        engine: Core,
        group: GroupState,
        seq: int,
        token: int,
        request: WaitRequest,
        rows: list[tuple[QueueState, Row]],
    ) -> None:
        super().__init__(engine, group, seq, token, 64 * len(rows))
        self._request = request
        self._rows = rows
        self._puts = CompositeTask(())

    def prepare(self) -> Sequence[Op]:
        self._puts = CompositeTask(())
        return super().prepare()

    def _ops(self, suspension: Suspend) -> Sequence[Op]:
        engine, seq, request = self._engine, self._seq, self._request
        wait = None
        if self._rows:
            wait = engine.reader.read(workflow_queries.get_wait, seq, request.name)
            if engine.reader.read(journal.get_state, seq).cleanup == "requested":
                request = msgspec.structs.replace(request, total=0)  # `CheckWait` interrupts it
        queues = {self._group.queue, *[queue for queue, _ in self._rows]}
        opened = _open_op(engine, seq, request, list(queues))
        ops: list[Op] = [StartDeadlines(seq, opened.now, request.concurrent), opened, suspension]
        if request.total and (wait is None or wait.state in {"repeat", "cancelled"}):
            ops += self._child_ops(opened, wait)
        return [*ops, CheckWait(opened)]

    def _child_ops(self, opened: OpenWait, repeated: WaitRecord | None) -> list[Op]:
        engine, link = self._engine, LinkChildren(opened, [])
        positions: Sequence[int] = range(len(self._rows))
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
            by_queue.setdefault(self._rows[position][0], []).append(position)
        for queue, each in by_queue.items():
            put = RowsPut(engine, queue, [self._rows[n][1] for n in each], opened.now)
            tasks.append(put)
            link.puts.append((put.op, each))
        self._puts = CompositeTask(tasks)
        return [*self._puts.prepare(), link]

    def apply(self) -> None:
        super().apply()
        self._puts.apply()

    def undo(self) -> None:
        self._puts.undo()
