"""The task or thread that calls a step or wait, the tasks that await it, and their code."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from functools import cache
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple
from weakref import WeakKeyDictionary

from embedq.support.imports import imported_module
from embedq.support.lazy_modules import lazy_module
from embedq.workers.running_job import CURRENT_JOB, ENCLOSING_JOB

if TYPE_CHECKING:
    from asyncio import Future, Task

    from embedq.support import awaiting
else:
    awaiting = lazy_module("embedq.support.awaiting", globals())

#: The module that calls a job's function, and those that call a task.
_DISPATCH: Final = "embedq.jobs.dispatch"
_LOOP: Final = frozenset({"asyncio.events", "asyncio.base_events", "asyncio.runners"})


class Caller(NamedTuple):
    """The code that starts a step or wait.

    `owner` is its task, its thread or the future of its executor call. It is None for the job's
    own thread or task. `frames` belong to the application.
    """

    owner: Any
    frames: list[FrameType]
    #: Whether it runs in a thread other than the job's own and that of an event loop.
    is_thread: bool = False


class Link(NamedTuple):
    """The task that awaits a future, and the number of the scan that first found that future."""

    parent: Task[Any]
    scan: int


@cache
def module_kind(name: object) -> Literal["application", "library", "dispatch", "loop"]:
    """Classify the module with a name. Only embedq and the standard library are a "library"."""
    if name == _DISPATCH:
        return "dispatch"
    if name in _LOOP:
        return "loop"
    package = str(name).partition(".")[0]
    is_library = package == "embedq" or package in sys.stdlib_module_names
    return "library" if is_library else "application"


def _main_task() -> Task[Any] | None:
    return getattr(CURRENT_JOB.get() or ENCLOSING_JOB.get(), "task", None)


class Callers:
    """Identifies the callers in one run."""

    def __init__(self) -> None:
        #: How often the tasks were searched. One search finds all tasks that were created since.
        self.scans = 0
        self._links: WeakKeyDictionary[Future[Any], Link] | None = None

    def current(self) -> Caller:
        """Return the caller of the step or wait that is starting."""
        frames, kind = [], "library"
        frame: FrameType | None = sys._getframe(1)  # noqa: SLF001
        while frame is not None:
            kind = module_kind(frame.f_globals.get("__name__"))
            if kind == "application":
                frames.append(frame)
            elif kind != "library":
                break
            frame = frame.f_back
        if kind == "dispatch":
            return Caller(None, frames)
        owner = _running_task() if kind == "loop" else _thread_owner()
        for _, link in self.ancestors(owner):
            frames += (
                each
                for each in awaiting.frames(link.parent)
                if module_kind(each.f_globals.get("__name__")) == "application"
            )
        return Caller(owner, frames, is_thread=kind != "loop")

    def ancestors(self, owner: Any) -> Iterator[tuple[Future[Any], Link]]:  # noqa: ANN401
        """Yield the links from an owner to the outermost task that awaits it."""
        if not hasattr(owner, "get_loop"):
            return
        if self._links is None:
            self._links = WeakKeyDictionary()
        if owner not in self._links:
            self._scan(self._links, owner)
        seen = set()
        while owner not in seen and (link := self._links.get(owner)) is not None:
            seen.add(owner)
            yield owner, link
            owner = link.parent

    def _scan(self, links: WeakKeyDictionary[Future[Any], Link], owner: Future[Any]) -> None:
        self.scans += 1
        main, loop = _main_task(), owner.get_loop()
        if main is not None and main.get_loop() is loop:
            roots = [main]
        else:  # the job runs an event loop of its own
            roots = [task for task, _ in awaiting.tasks_with_contexts(loop)]
        remaining: list[tuple[Task[Any], Future[Any]]] = [(each, each) for each in roots]
        seen: set[Future[Any]] = set(roots)
        while remaining:
            task, future = remaining.pop()
            for child in awaiting.awaited_futures(future) or ():
                links.setdefault(child, Link(task, self.scans))
                if child not in seen and not child.done():
                    seen.add(child)
                    remaining.append((child if awaiting.is_task(child) else task, child))


def _running_task() -> object:
    import asyncio  # noqa: PLC0415  # lazy import

    task = asyncio.current_task()
    return None if task is _main_task() else task


def _thread_owner() -> object:
    if imported_module("concurrent.futures") is None or (call := awaiting.executor_call()) is None:
        return threading.current_thread()
    return awaiting.wrapping_future(call) or call
