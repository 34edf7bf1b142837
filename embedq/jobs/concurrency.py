"""The steps and waits that one run of a job has in several tasks or threads."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Container, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from contextvars import ContextVar
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

if TYPE_CHECKING:
    from asyncio import Task

T = TypeVar("T")

_INNERMOST: Final[ContextVar[RunningStep | None]] = ContextVar("embedq_step", default=None)


class RunningStep:
    """A context manager for a step in progress, which a suspension of the job would abandon."""

    __slots__ = ("_running", "_token", "ended", "has_nested", "name", "outer", "thread")

    def __init__(self, running: set[RunningStep], name: str) -> None:
        self._running = running
        self.name = name
        self.thread = threading.current_thread()
        self.ended: Future[None] = Future()
        self.has_nested = False
        #: The steps of the same run that contain this one.
        self.outer = _enclosing(running)
        for step in self.outer:
            step.has_nested = True

    def __enter__(self) -> Self:
        self._token = _INNERMOST.set(self)
        self._running.add(self)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.release()
        if kind is not GeneratorExit:  # the garbage collector closes it in another context
            _INNERMOST.reset(self._token)

    def release(self) -> None:
        """Stop a suspension from waiting for this step."""
        try:
            self._running.remove(self)
        except KeyError:
            return
        self.ended.set_result(None)


class Overlaps:
    """The groups of waits that the tasks of a run have begun before any of them has ended."""

    def __init__(self) -> None:
        self._current: set[str] = set()
        self._groups: dict[str, set[str]] = {}

    @contextmanager
    def awaiting(self, name: str) -> Iterator[None]:
        """Record that a task awaits a wait during the block."""
        self._groups[name] = group = self._current
        group.add(name)
        try:
            yield
        finally:
            if self._current is group:
                self._current = set()

    def of(self, name: str) -> Container[object]:
        """Return the names of the waits that overlap with one."""
        return self._groups.get(name, ())


def _enclosing(running: set[RunningStep]) -> tuple[RunningStep, ...]:
    step = _INNERMOST.get()
    return () if step is None else tuple(each for each in (*step.outer, step) if each in running)


def _other_steps(running: set[RunningStep]) -> list[RunningStep]:
    """Return the steps that can finish, which those that contain the caller cannot."""
    for step in _enclosing(running):
        step.release()
    return list(running)


def finish_steps(running: set[RunningStep], timeout: float | None) -> None:
    """Block until the steps of other threads have ended."""
    steps = [
        each for each in _other_steps(running) if each.thread is not threading.current_thread()
    ]
    if steps and wait([step.ended for step in steps], timeout).not_done:
        _abandon(steps)


async def afinish_steps(running: set[RunningStep], timeout: float | None) -> None:
    """Wait until the steps of other tasks and threads have ended."""
    import asyncio  # noqa: PLC0415  # lazy import

    if steps := _other_steps(running):
        await asyncio.wait([asyncio.wrap_future(step.ended) for step in steps], timeout=timeout)
        _abandon(steps)


def _abandon(steps: list[RunningStep]) -> None:
    for step in steps:
        if not step.ended.done():
            step.release()
            logging.getLogger("embedq.jobs").warning(
                "step %r was still running when its job was suspended, so it will run again; let "
                "steps finish before a wait",
                step.name,
            )


async def call_in_thread(function: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`, which can raise a copy of an exception without its attributes."""
    import asyncio  # noqa: PLC0415  # lazy import

    def call() -> tuple[T] | Exception:
        try:
            return (function(),)
        except Exception as error:  # noqa: BLE001
            return error

    outcome = await asyncio.to_thread(call)
    if isinstance(outcome, Exception):
        raise outcome
    return outcome[0]


def error_identity(error: BaseException) -> int:
    """Like `id`, but equal for a TimeoutError and the copy that `asyncio.to_thread` raises.

    The copy has the same tuple of arguments. The empty tuple identifies nothing.
    """
    return id(error.args if type(error) is TimeoutError and error.args else error)


def racing_function(main: Task[Any] | None, *, is_gather: bool) -> str | None:
    """Return the asyncio function that selects among the current task and others, if any.

    It would take a suspended wait for a finished one. `main` is the task of the job.
    """
    import asyncio  # noqa: PLC0415  # lazy import

    current = asyncio.current_task()
    for task in () if current is main else asyncio.all_tasks():
        for frame in _awaiting_frames(task):
            if frame.f_code is asyncio.wait.__code__:
                tasks, return_when = frame.f_locals["fs"], frame.f_locals["return_when"]
                is_race = return_when == asyncio.FIRST_COMPLETED and len(tasks) > 1
                if is_race and (task is main or current in tasks):
                    return "asyncio.wait"
            # Programs also use `as_completed` to collect the results of all gathers.
            elif frame.f_code.co_name == "_wait_for_one" and task is main and not is_gather:
                return "asyncio.as_completed"
    return None


def _awaiting_frames(task: Task[Any]) -> Iterator[FrameType]:
    coroutine: object = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = getattr(coroutine, "cr_await", None)
