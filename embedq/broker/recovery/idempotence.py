"""Idempotent puts for IPC clients (guarantee P10).

Each put carries a per-session request number. Its result is stored in the same commit as its
messages, so a client that repeats the request after a failover receives the original result.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final
from zlib import crc32

from embedq.broker.core import Core
from embedq.broker.puts.encoding import check_batch
from embedq.broker.puts.put import PlainPut, RowsPut
from embedq.broker.recovery.call_records import Record
from embedq.broker.state import QueueState
from embedq.clock import SystemClock
from embedq.storage.ops import (
    Op,
    PutPlain,
    PutResult,
    PutRows,
    SavePutResults,
    Transaction,
    rows_put_result,
)
from embedq.storage.writer import Task

#: The records of calls are kept for this many seconds after the last one, and up to this number
#: of integers. The watermark does not apply, because clients let it pass an idempotent call.
_CALLS_KEPT_S: Final = 60.0
_MAX_CALL_VALUES: Final = 256


def discard_range(results: dict[int, Any], after: int, last: int) -> None:
    """Remove the keys in (`after`, `last`], without examining many other keys."""
    numbers = range(after + 1, last + 1) if last - after <= len(results) else list(results)
    for number in numbers:
        if number <= last:
            results.pop(number, None)


class RequestLog:
    """The results of one session's requests that the client has not confirmed receiving.

    All methods except `confirm` require the writer lock.
    """

    def __init__(self, session: int, results: dict[int, PutResult] | None = None) -> None:
        self.session = session
        stored = (results or {}).items()
        self.results: dict[int, PutResult] = {n: result for n, result in stored if n > 0}
        #: See `call_records`. They are stored under negated numbers, next to the puts.
        self.calls = {-n: record for n, (record, _) in stored if n < 0 and type(record) is list}
        self._calls_expire = SystemClock.monotonic() + _CALLS_KEPT_S
        self.confirmed = 0
        # Puts in the current commit. Each save replaces the session's row and must include all.
        self.pending_plain: dict[int, tuple[int, PutPlain, int, int]] = {}
        self.pending_rows: dict[int, tuple[int, PutRows]] = {}
        #: The latest result of `shared_save_op`, until it is replaced.
        self.last_save: Op | None = None

    def shared_save_op(self) -> Op:
        """Like `save_op`, but of several such operations in a commit only the last one runs."""
        self.last_save = save = _SharedSave(self)
        return save

    def save_op(self, n: int = 0, record: Record = None) -> SavePutResults:
        """Return the operation that stores all unconfirmed results, and a record of call `n`."""
        confirmed = self.confirmed
        results = self.results.copy()
        known = {key: result for key, result in results.items() if key > confirmed}
        if len(known) < len(results):  # they were recorded after their confirmation
            for key in results.keys() - known.keys():
                self.results.pop(key, None)
        if calls := self.calls if record is None else {**self.calls, n: record}:
            known |= {-key: (each, []) for key, each in calls.items()}
        plain, rows = list(self.pending_plain.values()), list(self.pending_rows.values())
        return SavePutResults(self.session, known, plain, rows)

    def keep_record(self, n: int, record: Record) -> None:
        """Keep the committed record of call `n`, and discard the oldest ones above the limit."""
        calls = {key: each for key, each in self.calls.items() if key != n}
        while sum(1 + len(each) for each in calls.values()) > _MAX_CALL_VALUES:
            del calls[next(iter(calls))]
        self._calls_expire = SystemClock.monotonic() + _CALLS_KEPT_S
        self.calls = calls if record is None else {**calls, n: record}

    def clear_pending(self, n: int) -> None:
        """Remove request `n` from the current commit, whether it succeeded or failed."""
        self.pending_plain.pop(n, None)
        self.pending_rows.pop(n, None)

    def confirm(self, n: int) -> None:
        """Discard the results up to request `n`, which the client has received."""
        if n <= self.confirmed:
            return
        after, self.confirmed = self.confirmed, n
        if self.calls and SystemClock.monotonic() > self._calls_expire:
            self.calls = {}
        discard_range(self.results, after, n)


class _SharedSave(Op):
    """Stores a session's results, unless a later operation of the same commit does."""

    __slots__ = ("_log",)

    def __init__(self, log: RequestLog) -> None:
        self._log = log

    def execute(self, tx: Transaction) -> None:
        if self._log.last_save is self:
            self._log.save_op().execute(tx)


class _Batch:
    """Plain messages of one kind for one queue."""

    __slots__ = ("count", "items", "kind", "op", "put", "puts", "queue")

    op: PutPlain

    def __init__(self, queue: QueueState, kind: int) -> None:
        self.queue = queue
        self.kind = kind
        self.items: list[int | bytes] = []
        self.count = 0
        self.put: PlainPut | None = None  # set by `prepare`
        #: (request log, request number, index of the first message, message count)
        self.puts: list[tuple[RequestLog, int, int, int]] = []


class IdempotentPuts(Task):
    """Store plain puts from any number of sessions, with their results, in one commit."""

    __slots__ = ("_added", "_batches", "_engine", "_logs", "count", "uses_reserve")

    def __init__(self, engine: Core, *, uses_reserve: bool = False) -> None:
        super().__init__()
        self.uses_reserve = uses_reserve
        self._engine = engine
        self._batches: dict[tuple[QueueState, int], _Batch] = {}
        self._added: list[tuple[_Batch, int, int]] = []
        self._logs: dict[RequestLog, None] = {}
        self.count = 0

    def add(
        self, log: RequestLog, n: int, queue: QueueState, kind: int, bodies: Sequence[bytes]
    ) -> None:
        """Add request `n` before the task is submitted. Raises LimitExceeded if it is too big."""
        check_batch(queue, list(map(len, bodies)), self._engine.limits)
        batch = self._batches.get((queue, kind))
        if batch is None:
            batch = self._batches[queue, kind] = _Batch(queue, kind)
        batch.puts.append((log, n, batch.count, len(bodies)))
        self._added.append((batch, batch.count, len(bodies)))
        self._logs[log] = None
        for body in bodies:
            batch.items.append(crc32(body))
            batch.items.append(body)
            self.size += len(body) + 64
        batch.count += len(bodies)
        self.count += len(bodies)

    def prepare(self) -> Sequence[Op]:
        """Return one put per queue and kind, and one save per session."""
        now = self._engine.now_ms()
        ops: list[Op] = []
        for batch in self._batches.values():
            if batch.count:
                batch.op = PutPlain(batch.queue.id, now, batch.kind, batch.items, batch.count)
                batch.op.uses_reserve = self.uses_reserve
                batch.put = PlainPut(self._engine, batch.queue, batch.op, 0)
                ops += batch.put.prepare()
                for log, n, offset, count in batch.puts:
                    log.pending_plain[n] = (n, batch.op, offset, count)
        return [*ops, *[log.shared_save_op() for log in self._logs]]

    def apply(self) -> None:
        """Apply the puts and record their results."""
        for batch in self._batches.values():
            if batch.put is not None:
                batch.put.apply()
            for log, n, offset, count in batch.puts:
                log.clear_pending(n)
                if n > log.confirmed:
                    log.results[n] = (batch.op.first + offset, count) if count else (0, 0)

    def undo(self) -> None:
        """Undo the puts."""
        for batch in reversed(self._batches.values()):
            if batch.put is not None:
                batch.put.undo()
            for log, n, _, _ in batch.puts:
                log.clear_pending(n)

    def first_seqs(self) -> list[int]:
        """Return the first seq of each request, in the order in which they were added."""
        return [batch.op.first + offset if count else 0 for batch, offset, count in self._added]


class IdempotentRowsPut(Task):
    """Run a `RowsPut` and store its result as request `n` of a session."""

    __slots__ = ("_log", "_n", "put")

    def __init__(self, put: RowsPut, log: RequestLog, n: int) -> None:
        super().__init__(put.size)
        self.put = put
        self._log = log
        self._n = n

    def prepare(self) -> Sequence[Op]:
        """Return the put and the save of its result."""
        ops = self.put.prepare()
        if not ops:
            return ops
        self._log.pending_rows[self._n] = (self._n, self.put.op)
        return [*ops, self._log.shared_save_op()]

    def apply(self) -> None:
        """Apply the put and record its result, unless the queue was full."""
        self._log.clear_pending(self._n)
        self.put.apply()
        if not getattr(self.put, "full", False) and self._n > self._log.confirmed:
            self._log.results[self._n] = self.result()

    def undo(self) -> None:
        """Undo the put."""
        self._log.clear_pending(self._n)
        self.put.undo()

    def result(self) -> tuple[list[int], list[int]]:
        """Return the seqs and the indexes of the rows that were duplicates."""
        return rows_put_result(self.put.op)


class ExclusiveIdempotentRowsPut(IdempotentRowsPut):
    """The variant for a put that cannot share its commit."""

    __slots__ = ()

    exclusive = True
