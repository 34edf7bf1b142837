"""Decide whether a step or wait is started by the code that has received the error of a step.

The rules are in docs/internals/workflows.md.
"""

from __future__ import annotations

import sys
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from embedq.jobs.workflows.callers import Caller, Callers
from embedq.jobs.workflows.concurrency import RunningStep, error_identity
from embedq.jobs.workflows.failures import Failure, related_errors
from embedq.support.lazy_modules import lazy_module

if TYPE_CHECKING:
    from embedq.support import awaiting
else:
    awaiting = lazy_module("embedq.support.awaiting", globals())

#: The token of the receipt of a task. The tasks and threads that it then starts inherit it.
_RECEIVED: Final[ContextVar[frozenset[object]]] = ContextVar(
    "embedq_received", default=frozenset()
)


@dataclass(eq=False, slots=True)
class _Receipt:
    """The errors of one step that one task or thread has received, and that are not final."""

    owner: Any
    name: str
    outer: tuple[RunningStep, ...]
    #: The future that each task above the owner awaited at that time. None is the job's own task.
    waiters: dict[Any, object]
    scans: int
    #: Whether a step was running in another thread.
    has_busy_threads: bool
    token: object = field(default_factory=object)
    failures: list[Failure] = field(default_factory=list)


class Receipts:
    """The errors of steps that become final when their code continues with another step."""

    def __init__(self, callers: Callers, running: set[RunningStep]) -> None:
        self._callers = callers
        self._running = running
        self.open: dict[tuple[Any, str, tuple[RunningStep, ...]], _Receipt] = {}
        #: The threads and executor calls that have started a step.
        self._threads: WeakSet[Any] | None = None

    def add(self, failure: Failure, step: RunningStep) -> None:
        """Record that the caller receives the error of a step."""
        caller = self._callers.current()
        owner = caller.owner
        if (receipt := self.open.get(key := (owner, step.name, step.outer))) is None:
            parents = [link.parent for _, link in self._callers.ancestors(owner)]
            waiters: dict[Any, object] = {each: awaiting.waiter(each) for each in parents}
            is_busy = any(each.thread is not step.thread for each in list(self._running))
            receipt = _Receipt(owner, step.name, step.outer, waiters, self._callers.scans, is_busy)
            self.open[key] = receipt
        receipt.failures.append(failure)
        if not caller.is_thread:  # a pool's thread can keep its context for the next call
            tokens = _RECEIVED.get().intersection(each.token for each in list(self.open.values()))
            _RECEIVED.set(tokens | {receipt.token})

    def take(self, caller: Caller, names: set[str]) -> list[Failure]:
        """Remove and return the failures that a step or wait of `caller` makes final.

        `names` are its own name and those of the steps that contain it.
        """
        is_new_thread = caller.is_thread and self._add_thread(caller.owner)
        if not self.open:
            return []
        error, tokens, found = sys.exception(), _RECEIVED.get(), []
        handled = set(map(error_identity, related_errors(error, context=True))) if error else ()
        for key, receipt in list(self.open.items()):
            if receipt.name not in names and (
                receipt.owner is caller.owner
                or receipt.token in tokens
                or error_identity(receipt.failures[-1].error) in handled
                or (is_new_thread and receipt.owner is None and not receipt.has_busy_threads)
                or self._follows_end(caller.owner, receipt)
            ):
                found += receipt.failures
                self.open.pop(key, None)
        return found

    def _add_thread(self, owner: object) -> bool:
        """Return whether this is the first step of a thread that no task awaits."""
        if self._threads is None:
            self._threads = WeakSet()
        is_new = owner not in self._threads and not hasattr(owner, "get_loop")
        self._threads.add(owner)
        return is_new

    def _follows_end(self, owner: object, receipt: _Receipt) -> bool:
        """Return whether `owner` continues from the outcome of a receiver that has ended."""
        receiver = receipt.owner
        if receiver is None:
            return False
        if hasattr(receiver, "done") and (not receiver.done() or awaiting.is_unseen(receiver)):
            return False
        if owner is None or owner in receipt.waiters:
            return True
        # A task that is awaited together with the receiver is unrelated, unlike a later one.
        for _, link in self._callers.ancestors(owner):
            if link.parent in receipt.waiters:
                has_resumed = awaiting.waiter(link.parent) is not receipt.waiters[link.parent]
                return has_resumed and link.scan > receipt.scans
        return False

    def discard_inside(self, step: RunningStep) -> None:
        """Forget the errors inside a step that has ended."""
        for key, receipt in list(self.open.items()):
            if step in receipt.outer:
                self.open.pop(key, None)
