"""The tasks and threads that have returned to the step whose failure had stopped them.

Any further step of such a caller would have made that failure final. Since it is not final, no
earlier run has started the caller's further steps, and they cannot repeat an effect. That ends
when the caller replays a finished step, because it has then taken over the work of another one.
"""

from __future__ import annotations

from collections.abc import Container
from contextvars import ContextVar
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from embedq.jobs.workflows.callers import Caller, Callers, run_in_contexts

#: The run and the step at which a task, or one that it awaits, has resumed its work.
_RESUMED: Final[ContextVar[tuple[object, str] | None]] = ContextVar("embedq_resumed", default=None)


class ResumedCallers:
    """The resumed callers of one run."""

    def __init__(self, callers: Callers) -> None:
        self._callers, self._run = callers, object()
        #: The step at which each owner has resumed its work, or None if that is over.
        self.steps: dict[object, str | None] = {}
        self._latest: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
        #: The step or wait that the same task or thread has started before each one.
        self.predecessors: dict[str, str] = {}

    def note_start(self, caller: Caller, name: str) -> None:
        """Record that a caller starts a step or wait."""
        owner = self if caller.owner is None else caller.owner
        if (latest := self._latest.get(owner, name)) != name:
            self.predecessors[name] = latest
        self._latest[owner] = name

    def add(self, caller: Caller, name: str) -> None:
        """Record that a caller starts the step that had stopped it."""
        self.steps[caller.owner] = name
        mark = partial(_RESUMED.set, (self._run, name))
        if not caller.is_thread:  # a pool's thread can keep its context for the next call
            mark()
        self._callers.with_awaiters(caller, partial(run_in_contexts, function=mark))

    def discard(self, caller: Caller) -> None:
        """Record that a caller replays a step, as a worker that has taken its next item does."""
        self.steps[caller.owner] = None
        if not caller.is_thread:
            _RESUMED.set(None)

    def includes(self, caller: Caller, enclosing: Container[str]) -> bool:
        """Return whether a caller has got past such a step. The steps inside it may have run."""
        run, inherited = caller.get(_RESUMED) or (None, None)
        name = self.steps.get(caller.owner, inherited if run is self._run else None)
        return name is not None and name not in enclosing
