"""The in-memory database of a sandbox, which records puts and never waits in real time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from embedq.broker.engine import Engine
from embedq.broker.state import GroupState, Lease, QueueState, Waiter
from embedq.clock import Clock
from embedq.limits import Limits
from embedq.message import Draft, Receipt
from embedq.node.host import Host
from embedq.storage.memory import MemoryStore
from embedq.storage.ops import Op, PutRows
from embedq.storage.rows import Stored


class SandboxHooks(Protocol):
    """The part of `embedq.testing.Sandbox` that blocking calls use."""

    def run_until(self, condition: Callable[[], object], timeout: float | None = None) -> bool:
        """Run handlers and advance the virtual time until `condition()` is true."""

    async def arun_until(
        self, condition: Callable[[], object], timeout: float | None = None
    ) -> bool:
        """Async version of `run_until`."""

    def run_due_jobs(self) -> None:
        """Run the jobs that are due, without moving the virtual time."""

    async def arun_due_jobs(self) -> None:
        """Async version of `run_due_jobs`."""


class RecordingStore(MemoryStore):
    """Keeps a copy of every stored message, by queue name."""

    def __init__(self) -> None:
        self.recorded: dict[str, list[Stored]] = {}
        super().__init__()

    def commit(self, batch: Sequence[Op]) -> None:
        """Commit, then copy the new messages and those that a debounced call has replaced."""
        with self._mutex:
            before = self.last_seq
            super().commit(batch)
            for op in batch:
                if isinstance(op, PutRows) and op.replaced:
                    self._update({row.seq: row for row in self.messages(list(op.replaced))})
            if self.last_seq == before:
                return
            for queue in self.catalogue()[0]:
                after = before
                while rows := self.range(queue.id, after, 1000):
                    self.recorded.setdefault(queue.name, []).extend(rows)
                    after = rows[-1].seq

    def _update(self, changed: dict[int, Stored]) -> None:
        for rows in self.recorded.values():
            rows[:] = [changed.get(row.seq, row) for row in rows]


class SandboxEngine(Engine):
    """An engine whose blocking calls run the sandbox, because no other thread would."""

    def __init__(self, sandbox: SandboxHooks, clock: Clock, limits: Limits) -> None:
        store = RecordingStore()
        super().__init__(store, clock=clock, limits=limits)
        self.recorded = store.recorded
        self._sandbox = sandbox

    def put(self, queue: QueueState, body: bytes, kind: int = 0) -> int:
        """Store a message, or raise QueueFull."""
        return self.put_many(queue, [body], kind)[0]

    def put_many(self, queue: QueueState, bodies: Sequence[bytes], kind: int = 0) -> range:
        """Store messages, or raise QueueFull."""
        if queue.policy.max_length is None or not bodies:
            return super().put_many(queue, bodies, kind)
        receipts = self.put_drafts(queue, [Draft(body, kind) for body in bodies])
        return range(receipts[0].seq, receipts[-1].seq + 1)

    def put_drafts(
        self, queue: QueueState, drafts: Sequence[Draft], timeout: float | None = None
    ) -> list[Receipt]:
        """Store messages, or raise QueueFull."""
        del timeout
        return super().put_drafts(queue, drafts, 0)

    async def aput(self, queue: QueueState, body: bytes, kind: int = 0) -> int:
        """Async variant of `put`."""
        return self.put(queue, body, kind)

    async def aput_drafts(
        self, queue: QueueState, drafts: Sequence[Draft], timeout: float | None = None
    ) -> list[Receipt]:
        """Async variant of `put_drafts`."""
        return self.put_drafts(queue, drafts, timeout)

    def put_batches(
        self, batches: Sequence[tuple[QueueState, Sequence[Draft]]], timeout: float | None = None
    ) -> list[Receipt]:
        """Store messages in several queues, or raise QueueFull."""
        del timeout
        return super().put_batches(batches, 0)

    async def aput_batches(
        self, batches: Sequence[tuple[QueueState, Sequence[Draft]]], timeout: float | None = None
    ) -> list[Receipt]:
        """Async variant of `put_batches`."""
        return self.put_batches(batches, timeout)

    def wait_claim(
        self,
        group: GroupState,
        most: int = 1,
        timeout: float | None = None,
        lease_s: float | None = None,
        *,
        waiter: Waiter | None = None,
    ) -> list[Lease]:
        """Run the sandbox until messages can be claimed."""
        del waiter
        claim = _Claim(self, group, most, lease_s)
        if not claim() and timeout != 0:
            self._sandbox.run_until(claim, timeout)
        return claim.leases

    async def await_claim(
        self,
        group: GroupState,
        most: int = 1,
        timeout: float | None = None,
        lease_s: float | None = None,
    ) -> list[Lease]:
        """Async variant of `wait_claim`."""
        claim = _Claim(self, group, most, lease_s)
        if not claim() and timeout != 0:
            await self._sandbox.arun_until(claim, timeout)
        return claim.leases


class _Claim:
    """A condition that becomes true, and stays true, once it has claimed messages."""

    def __init__(
        self, engine: Engine, group: GroupState, limit: int, lease_s: float | None
    ) -> None:
        self._claim = partial(engine.claim, group, limit, lease_s)
        self.leases: list[Lease] = []

    def __call__(self) -> bool:
        self.leases = self.leases or self._claim()
        return bool(self.leases)


class SandboxHost(Host):
    """A broker's access to an engine that the sandbox owns."""

    def __init__(self, engine: Engine) -> None:
        self.backend = engine
        self.path = engine.path
        self.token = b""
        self.memory = self._server = self._startup = None

    def close(self) -> None:
        """Leave the engine open, so that its messages survive a restart of the broker."""
