"""Records that keep a resent RPC call from repeating what an earlier host has committed.

A record is a list of integers, such as a result or the bound of a purge. It is stored with the
session's put results, in the commit that it describes. Local calls are never resent and have none.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, NamedTuple, Protocol

from embedq.broker.core import Core, ExclusiveCompositeTask, ExclusiveOpsTask
from embedq.storage.ops import Op, Transaction
from embedq.storage.writer import Task

Record = list[int] | None


class _Log(Protocol):
    def save_op(self, n: int, record: Record) -> Op: ...
    def keep_record(self, n: int, record: Record) -> None: ...


class RecordedCall(NamedTuple):
    """Request `n` of a client, with its record from an earlier host and its bound for a purge."""

    find_log: Callable[[], _Log] | None = None
    n: int = 0
    record: Record = None
    upto: int | None = None


current_call: Final = ContextVar("embedq_recorded_call", default=RecordedCall())  # noqa: B039


def with_record(task: Task, build: Callable[[], Record] = list) -> Task:
    """Return a task that also commits the record of the current call, if there is one.

    `build` can use the results of the task's operations. If it returns None, nothing is recorded.
    """
    find_log, n, _, _ = current_call.get()
    if find_log is None:
        return task
    op = _DeferredOp(lambda: find_log().save_op(n, build()))
    save = ExclusiveOpsTask([op], lambda: find_log().keep_record(n, build()))
    return ExclusiveCompositeTask([task, save])  # a put in its commit would replace the record


def commit_recorded(engine: Core, task: Task, build: Callable[[], Record] = list) -> None:
    """Commit the result of `with_record`."""
    engine.writer.run(with_record(task, build))


def commit_once(engine: Core, task: Task, result: Callable[[], int | None]) -> int | None:
    """Commit a task and return `result()`, unless the current call has a record of that."""
    if record := current_call.get().record:
        return record[0]
    commit_recorded(engine, task, lambda: None if (value := result()) is None else [int(value)])
    return result()


class _DeferredOp(Op):
    def __init__(self, build: Callable[[], Op]) -> None:
        self._build = build

    def execute(self, tx: Transaction) -> None:
        self._build().execute(tx)
