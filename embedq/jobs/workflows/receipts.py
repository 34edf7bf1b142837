"""Decide whether a step or wait is started by the code that has received the error of a step.

The rules are in docs/internals/workflows.md. Each rule has an index, so that the step of a task
examines only the receipts that can concern it.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary, WeakSet

from embedq.jobs.workflows import handovers, thread_outcomes
from embedq.jobs.workflows.callers import (
    Caller,
    Callers,
    is_asyncio_future,
    job_thread,
    run_in_contexts,
)
from embedq.jobs.workflows.concurrency import RunningStep, error_identity
from embedq.jobs.workflows.failures import Failure, related_errors
from embedq.support import awaiting
from embedq.support.frames import variables
from embedq.support.locks import new_lock

if TYPE_CHECKING:
    from asyncio import Task


@dataclass(eq=False, slots=True)
class _Mark:
    """An item of a linked list: a receipt of a task, or of one that it awaits."""

    run: object
    number: int
    is_own: bool
    earlier: _Mark | None


#: The tasks and threads that a task starts inherit the marks that it has at that time.
_MARKS: Final[ContextVar[_Mark | None]] = ContextVar("embedq_receipts", default=None)


@dataclass(eq=False, slots=True)
class _Receipt:
    """The error of a step that a task or thread has received, and that is not final."""

    number: int
    owner: Any
    failure: Failure
    #: The tasks that await the owner. It is None until the owner's event loop has found them.
    awaiters: list[Task[Any]] | None = None
    #: Whether any code has joined the owner's thread, or read the outcome of its executor call.
    is_read: bool = False
    #: The queues that its code writes. It keeps their ids in use.
    queues: list[object] = field(default_factory=list)
    #: Its keys in `Receipts._index`.
    keys: list[object] = field(default_factory=list)

    def is_available(self) -> bool:
        """Return whether other code can have learned the outcome of the owner."""
        owner = self.owner
        if owner is None:
            return self.is_read
        if isinstance(owner, threading.Thread):
            return not owner.is_alive()
        if not owner.done():
            return False
        if is_asyncio_future(owner):
            return not any(map(awaiting.is_unseen, (owner, *(self.awaiters or ()))))
        return self.is_read or type(owner).exception(owner) is None

    def has_propagated(self) -> bool:
        """Return whether the owner is a task or an executor call that has raised an exception."""
        owner = self.owner
        if owner is None or isinstance(owner, threading.Thread) or not owner.done():
            return False
        if is_asyncio_future(owner):
            return awaiting.unretrieved_exception(owner) is not None
        return type(owner).exception(owner) is not None


#: The key of the receipts that the job's own thread or task has, or has read.
_BEFORE_NEW_THREADS: Final = "before new threads"


class Receipts:
    """The errors of steps that become final when their code continues with another step."""

    def __init__(self, callers: Callers) -> None:
        self._callers = callers
        self._run, self._numbers, self._lock = object(), count(1), new_lock()
        self.open: dict[int, _Receipt] = {}
        self._index: dict[object, dict[int, _Receipt]] = {}
        #: The number that each owner took at its first step. Later receipts have higher ones.
        self._first_steps: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        self._loops: WeakSet[Any] = WeakSet()
        #: The threads and executor calls that precede the receipts in `_BEFORE_NEW_THREADS`.
        self._earlier_threads: set[object] = set()

    def add(self, failure: Failure) -> None:
        """Record that the caller receives the error of a step."""
        caller = self._callers.current()
        owner, receipt = caller.owner, _Receipt(next(self._numbers), caller.owner, failure)
        with self._lock:
            self.open[receipt.number] = receipt
        for step in failure.outer:
            self._file(receipt, step)
        is_cancelled = failure.is_cancellation and awaiting.is_task(owner)
        if is_cancelled and (parent := awaiting.failed_group_parent(owner)) is not None:
            # It becomes final together with the failure that has made the group cancel it.
            receipt.awaiters = [parent, *awaiting.awaiters(parent)]
            self._mark_tasks(receipt, receipt.awaiters)
            return
        self._file(receipt, ("owner", id(owner)))
        self._file(receipt, ("error", error_identity(failure.error)))
        receipt.queues = handovers.written(caller.frames + caller.outer_frames)
        for each in receipt.queues:
            self._file(receipt, ("queue", id(each)))
            self._file(receipt, "queue")
        if not caller.is_thread:  # a pool's thread can keep its context for the next call
            self._mark(receipt, is_own=True)
        if owner is None:
            self._precede_new_threads(receipt)
        elif is_asyncio_future(owner):
            self._callers.with_awaiters(caller, partial(self._note_awaiters, receipt))
        else:
            self._file(receipt, ("unawaited", id(owner)))
            self._file(receipt, "unawaited")
            thread_outcomes.watch(owner, partial(self._note_read, id(owner), job_thread()))

    def _file(self, receipt: _Receipt, key: object) -> None:
        with self._lock:
            if receipt.number in self.open:
                self._index.setdefault(key, {})[receipt.number] = receipt
                receipt.keys.append(key)

    def _filed(self, key: object) -> list[_Receipt]:
        with self._lock:
            return list(self._index.get(key, {}).values())

    def _close(self, receipt: _Receipt) -> bool:
        """Remove a receipt. Return False if another thread has done so."""
        with self._lock:
            for key in set(receipt.keys):
                del self._index[key][receipt.number]
                if not self._index[key]:
                    del self._index[key]
            receipt.keys.clear()
            return self.open.pop(receipt.number, None) is not None

    def _mark(self, receipt: _Receipt, *, is_own: bool) -> None:
        latest = _MARKS.get()
        earlier = latest if latest is not None and latest.run is self._run else None
        _MARKS.set(_Mark(self._run, receipt.number, is_own, earlier))

    def _mark_tasks(self, receipt: _Receipt, tasks: list[Task[Any]]) -> None:
        run_in_contexts(tasks, partial(self._mark, receipt, is_own=False))

    def _note_awaiters(self, receipt: _Receipt, tasks: list[Task[Any]]) -> None:
        receipt.awaiters = tasks
        self._mark_tasks(receipt, tasks)
        if not tasks:
            self._file(receipt, ("unawaited", id(receipt.owner)))
            self._file(receipt, "unawaited")
            receipt.owner.add_done_callback(
                partial(self._mark_group_parent, receipt, awaiting.group_parent(receipt.owner))
            )

    def _mark_group_parent(self, receipt: _Receipt, parent: Task[Any] | None, _: object) -> None:
        """A TaskGroup raises the exception of a task in its parent, whatever that awaits."""
        if parent is not None and awaiting.unretrieved_exception(receipt.owner) is not None:
            self._mark_tasks(receipt, [parent, *awaiting.awaiters(parent)])

    def _note_read(self, owner_id: int, own_thread: int | None, reader: int) -> None:
        for receipt in self._filed(("owner", owner_id)):
            receipt.is_read = True
            if reader == own_thread:
                self._precede_new_threads(receipt)

    def _precede_new_threads(self, receipt: _Receipt) -> None:
        if _BEFORE_NEW_THREADS not in self._index:
            self._earlier_threads = thread_outcomes.existing_owners()
        self._file(receipt, _BEFORE_NEW_THREADS)

    def take(self, caller: Caller, names: set[str]) -> list[Failure]:
        """Remove and return the failures that a step or wait of `caller` makes final.

        `names` are its own name and those of the steps that contain it.
        """
        if caller.owner is not None:
            self._first_steps.setdefault(caller.owner, next(self._numbers))
        runner = None if caller.loop is None or caller.loop in self._loops else caller.runner
        if caller.loop is not None:
            self._loops.add(caller.loop)
        if not self.open:
            return []
        # The first step on a new event loop continues the code that runs that loop.
        found = [*self._related(caller), *(self._related(runner) if runner else ())]
        return [e.failure for e in found if e.failure.name not in names and self._close(e)]

    def handed_over(self, caller: Caller, names: set[str]) -> list[Failure]:
        """Return the failures that the caller may have read from a queue, and that are not final.

        Reading a queue cannot be observed, so a receipt remains open unless the caller has its
        exception in a variable.
        """
        if "queue" not in self._index:
            return []
        found: list[_Receipt] = []
        first_step = self._first_steps.get(caller.owner, 0) if caller.owner is not None else 0
        for frames, before in ((caller.frames, sys.maxsize), (caller.outer_frames, first_step)):
            for queue in handovers.read(frames):
                found += (e for e in self._filed(("queue", id(queue))) if e.number < before)
        found = [e for e in dict.fromkeys(found) if e.failure.name not in names]
        held = {id(value) for frame in caller.frames for value in list(variables(frame).values())}
        certain = [e for e in found if id(e.failure.error) in held and self._close(e)]
        final = (e.failure for e in found if e in certain or not e.has_propagated())
        return [each for each in final if not each.is_handled]

    def not_handed_over(self, error: BaseException) -> list[Failure]:
        """Return the failures from `handed_over` that the end of an attempt shows to be open.

        Their writer has raised an exception, or they are the cause of the job's `error`.
        """
        causes = set(map(error_identity, related_errors(error, context=True)))
        return [
            each.failure
            for each in self._filed("queue")
            if each.failure.is_handled
            and (each.has_propagated() or error_identity(each.failure.error) in causes)
        ]

    def _related(self, caller: Caller) -> Iterator[_Receipt]:
        owner = caller.owner
        yield from self._filed(("owner", id(owner)))
        yield from self._marked(caller)
        if (error := sys.exception()) is not None:
            for identity in map(error_identity, related_errors(error, context=True)):
                filed = self._filed(("error", identity))  # a released exception frees its id
                yield from (e for e in filed if error_identity(e.failure.error) == identity)
        if owner is None:
            yield from filter(_Receipt.is_available, list(self.open.values()))
            return
        if "unawaited" in self._index:
            yield from self._held(caller)
        if caller.is_thread and not (is_asyncio_future(owner) or owner in self._earlier_threads):
            yield from self._filed(_BEFORE_NEW_THREADS)

    def _marked(self, caller: Caller) -> Iterator[_Receipt]:
        """Yield the receipts in the caller's context, and unlink the marks of closed ones."""
        mark = caller.get(_MARKS)
        while mark is not None and mark.run is self._run:
            receipt, earlier = self.open.get(mark.number), mark.earlier
            if receipt is not None and (mark.is_own or receipt.is_available()):
                yield receipt
            while earlier is not None and earlier.number not in self.open:
                earlier = earlier.earlier
            mark.earlier = earlier
            mark = earlier

    def _held(self, caller: Caller) -> Iterator[_Receipt]:
        """Yield the receipts of ended owners that are in a variable of the caller.

        Awaiting a task that has already ended cannot be observed.
        """
        first_step = self._first_steps[caller.owner]
        for frames, before in ((caller.frames, sys.maxsize), (caller.outer_frames, first_step)):
            for value in [value for frame in frames for value in list(variables(frame).values())]:
                if (key := ("unawaited", id(value))) in self._index:
                    filed = self._filed(key)
                    yield from (e for e in filed if e.number < before and e.is_available())

    def discard_inside(self, step: RunningStep) -> None:
        """Forget the errors inside a step that has ended."""
        for receipt in self._filed(step):
            self._close(receipt)
