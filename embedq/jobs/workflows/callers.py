"""The task or thread that calls a step or wait, the tasks that await it, and their code."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from embedq.support import awaiting
from embedq.support.imports import imported_module
from embedq.workers.reporting.running_job import CURRENT_JOB, ENCLOSING_JOB

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop, Task


T = TypeVar("T")

#: The module that calls a job's function, and those that call a task.
_DISPATCH: Final = "embedq.jobs.running.dispatch"
_LOOP: Final = frozenset({"asyncio.events", "asyncio.base_events", "asyncio.runners"})


class Caller(NamedTuple):
    """The code that starts a step or wait.

    `owner` is its task, its thread or the future of its executor call. It is None for the job's
    own thread or task. The task of `asyncio.run` has the owner of its thread. `frames` belong to
    the application, and `outer_frames` to the tasks that await the owner.
    """

    owner: Any
    frames: list[FrameType]
    outer_frames: list[FrameType]
    #: Whether it runs in a thread other than the job's own and that of an event loop.
    is_thread: bool = False
    #: An event loop that the application runs, and the code that does so.
    loop: AbstractEventLoop | None = None
    runner: Caller | None = None

    def get(self, variable: ContextVar[T | None]) -> T | None:
        """Return the value of a context variable. A thread has that of the task that began it."""
        if self.is_thread and is_asyncio_future(self.owner):
            return awaiting.creation_context(self.owner).get(variable)
        return variable.get()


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


def is_asyncio_future(owner: object) -> bool:
    """Return whether an owner is a task, or the future through which a task awaits a thread."""
    return hasattr(owner, "get_loop")


def application_frames(frame: FrameType | None) -> tuple[list[FrameType], FrameType | None]:
    """Return the application's part of a stack, and the frame that calls the job or the task."""
    frames = []
    while frame is not None:
        kind = module_kind(frame.f_globals.get("__name__"))
        if kind == "application":
            frames.append(frame)
        elif kind != "library":
            break
        frame = frame.f_back
    return frames, frame


def _is_loop(frame: FrameType | None) -> bool:
    return frame is not None and frame.f_globals.get("__name__") in _LOOP


def _main_task() -> Task[Any] | None:
    return getattr(CURRENT_JOB.get() or ENCLOSING_JOB.get(), "task", None)


def job_thread() -> int | None:
    """Return the identifier of the thread that runs the job's function."""
    job = CURRENT_JOB.get() or ENCLOSING_JOB.get()
    return None if job is None else job.threads[0]


class Callers:
    """Identifies the callers in one run."""

    def __init__(self) -> None:
        #: The tasks that have awaited an owner during any of its steps.
        self._awaiters: WeakKeyDictionary[Any, list[Task[Any]]] = WeakKeyDictionary()

    def current(self) -> Caller:
        """Return the caller of the step or wait that is starting."""
        frames, base = application_frames(sys._getframe(1))  # noqa: SLF001
        if not _is_loop(base):
            return self._in_thread(frames, base)
        import asyncio  # noqa: PLC0415  # lazy import

        task, main, loop = asyncio.current_task(), _main_task(), asyncio.get_running_loop()
        if main is not None and main.get_loop() is loop:
            owner = None if task is main else task
            return Caller(owner, frames, self._awaiting_frames(owner))
        below: list[FrameType] = []
        while base is not None and _is_loop(base):
            found, base = application_frames(base.f_back)
            below += found
        runner = self._in_thread(below, base)
        outer = self._awaiting_frames(task) + below + runner.outer_frames
        is_root = task is None or awaiting.ends_loop(task)
        return Caller(runner.owner if is_root else task, frames, outer, False, loop, runner)

    def _in_thread(self, frames: list[FrameType], base: FrameType | None) -> Caller:
        if base is not None:
            return Caller(None, frames, [])
        owner = _thread_owner()
        return Caller(owner, frames, self._awaiting_frames(owner), is_thread=True)

    def _awaiting_frames(self, owner: Any) -> list[FrameType]:  # noqa: ANN401
        if not is_asyncio_future(owner) or not (tasks := awaiting.awaiters(owner, _main_task())):
            return []
        self._awaiters[owner] = [*dict.fromkeys(tasks + self._awaiters.get(owner, []))]
        return [
            frame
            for task in tasks
            for frame in reversed(awaiting.frames(task))
            if module_kind(frame.f_globals.get("__name__")) == "application"
        ]

    def with_awaiters(self, caller: Caller, action: Callable[[list[Task[Any]]], None]) -> None:
        """Call `action` on the owner's event loop with the tasks that await it, nearest first."""
        owner, main = caller.owner, _main_task()

        def call() -> None:
            found = awaiting.awaiters(owner, main) + self._awaiters.get(owner, [])
            action([*dict.fromkeys(found)])

        if not is_asyncio_future(owner):
            action([])
        elif awaiting.is_task(owner):
            call()
        else:  # this precedes the callback that completes the future
            with suppress(RuntimeError):  # the loop is closed
                owner.get_loop().call_soon_threadsafe(call)


def run_in_contexts(tasks: Iterable[Task[Any]], function: Callable[[], object]) -> None:
    """Call a function in the context of each suspended task, which its later tasks inherit."""
    for task in tasks:
        if (context := awaiting.context_of(task)) is not None:
            with suppress(RuntimeError):  # the caller runs in that context
                context.run(function)


def _thread_owner() -> object:
    if imported_module("concurrent.futures") is None or (call := awaiting.executor_call()) is None:
        return threading.current_thread()
    return awaiting.wrapping_future(call) or call
