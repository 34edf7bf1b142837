"""The steps and waits that one run of a job has in several tasks or threads."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from embedq.clock import SystemClock
from embedq.names import check_key

if TYPE_CHECKING:
    from asyncio import Task

T = TypeVar("T")

#: A wait abandons a concurrent step after this time, because it may run until the job stops it.
CONCURRENT_STEPS_S: Final = 30.0
_FIRST_PAUSE_S: Final = 0.001
_LONGEST_PAUSE_S: Final = 0.05

_INNERMOST: Final[ContextVar[RunningStep | None]] = ContextVar("embedq_step", default=None)


class RunningStep:
    """A context manager for a step in progress, which a suspension of the job would abandon."""

    __slots__ = ("_running", "_token", "has_nested", "name", "outer", "thread")

    def __init__(self, running: set[RunningStep], name: str) -> None:
        self._running = running
        self.name = name
        self.thread = threading.current_thread()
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
        self._running.discard(self)
        if kind is not GeneratorExit:  # the garbage collector closes it in another context
            _INNERMOST.reset(self._token)


class Overlaps:
    """The groups of waits that the tasks of a run have begun before any of them has ended."""

    def __init__(self) -> None:
        self._current: set[str] = set()
        self._groups: dict[str, set[str]] = {}

    @asynccontextmanager
    async def awaiting(self, name: str) -> AsyncIterator[None]:
        """Record that a task awaits a wait during the block."""
        import asyncio  # noqa: PLC0415  # lazy import

        self._groups[check_key(name, "step name")] = group = self._current
        group.add(name)
        try:
            await asyncio.sleep(0)  # lets the tasks that were created with this one begin too
            yield
        finally:
            if self._current is group:
                self._current = set()

    def of(self, name: str) -> Collection[str]:
        """Return the names of the waits that overlap with one."""
        return self._groups.get(name, ())


def _enclosing(running: set[RunningStep]) -> tuple[RunningStep, ...]:
    step = _INNERMOST.get()
    return () if step is None else tuple(each for each in (*step.outer, step) if each in running)


def pauses_until(is_done: Callable[[], bool], timeout: float) -> Iterator[float]:
    """Yield the seconds that the caller sleeps, until `is_done` or the timeout."""
    deadline, pause = SystemClock.monotonic() + timeout, _FIRST_PAUSE_S
    while not is_done() and (remaining := deadline - SystemClock.monotonic()) > 0:
        yield min(pause, remaining)
        pause = min(2 * pause, _LONGEST_PAUSE_S)


def can_finish(step: RunningStep, *, is_blocking: bool) -> bool:
    """Return whether a step continues while the caller waits, perhaps blocking its thread."""
    return not is_blocking or step.thread is not threading.current_thread()


def _finishing(running: set[RunningStep], *, is_blocking: bool) -> Iterator[float]:
    running.difference_update(_enclosing(running))  # these cannot finish before the caller
    steps = [each for each in list(running) if can_finish(each, is_blocking=is_blocking)]
    yield from pauses_until(lambda: running.isdisjoint(steps), CONCURRENT_STEPS_S)
    for step in running.intersection(steps):
        running.discard(step)
        logging.getLogger("embedq.jobs").warning(
            "step %r was still running when its job was suspended, so it will run again; let "
            "steps finish before a wait",
            step.name,
        )


def finish_steps(running: set[RunningStep]) -> None:
    """Block until the steps of other threads have ended."""
    for seconds in _finishing(running, is_blocking=True):
        time.sleep(seconds)


async def afinish_steps(running: set[RunningStep]) -> None:
    """Wait until the steps of other tasks and threads have ended, before raising a suspension."""
    import asyncio  # noqa: PLC0415  # lazy import

    if (task := asyncio.current_task()) is not None:
        task.remove_done_callback(_retrieve_suspension)  # an inner step has added it
        task.add_done_callback(_retrieve_suspension)
    for seconds in _finishing(running, is_blocking=False):
        await asyncio.sleep(seconds)


def _retrieve_suspension(task: Task[Any]) -> None:
    """Stop asyncio from logging a suspension, which the job retrieves from one task only."""
    if not task.cancelled() and isinstance(error := task.exception(), Exception):
        message = "a task raised an exception while its job was being suspended"
        task.get_loop().call_exception_handler({"message": message, "exception": error})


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
