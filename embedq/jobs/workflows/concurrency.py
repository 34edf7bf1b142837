"""The steps and waits that one run of a job has in several tasks or threads."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Final, Self, TypeVar

from embedq.clock import SystemClock

T = TypeVar("T")

#: A wait raises its suspension after this time, because a step may run until the job stops it.
CONCURRENT_STEPS_S: Final = 30.0
#: How long a step in a thread can then delay the suspension. It may be in an endless loop.
OVERDUE_STEPS_S: Final = 600.0
_FIRST_PAUSE_S: Final = 0.001
_LONGEST_PAUSE_S: Final = 0.05

INNERMOST_STEP: Final[ContextVar[RunningStep | None]] = ContextVar("embedq_step", default=None)


class RunningStep:
    """A context manager for a step in progress, which a suspension of the job would abandon."""

    __slots__ = (
        "_running",
        "_token",
        "called_at",
        "has_nested",
        "is_overdue",
        "name",
        "outer",
        "thread",
    )

    def __init__(self, running: set[RunningStep], name: str) -> None:
        self._running = running
        self.name = name
        self.thread = threading.current_thread()
        self.has_nested = False
        #: Whether a wait has raised its suspension although this step was still running.
        self.is_overdue = False
        #: The monotonic time at which its function was called. None before that and in a backoff.
        self.called_at: float | None = None
        #: The steps of the same run that contain this one.
        self.outer = enclosing_steps(running)
        for step in self.outer:
            step.has_nested = True

    @property
    def parent(self) -> str | None:
        """The name of the innermost step that contains this one."""
        return self.outer[-1].name if self.outer else None

    def __enter__(self) -> Self:
        self._token = INNERMOST_STEP.set(self)
        self._running.add(self)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._running.discard(self)
        if kind is not GeneratorExit:  # the garbage collector closes it in another context
            INNERMOST_STEP.reset(self._token)

    def warning(self) -> str:
        """Return the warning for a job that is suspended without waiting for this step."""
        return (
            f"step {self.name!r} was still running when its job was suspended, so it will run "
            "again; let steps finish before a wait"
        )


def enclosing_steps(running: set[RunningStep]) -> tuple[RunningStep, ...]:
    """Return the running steps that contain the caller, the outermost first."""
    step = INNERMOST_STEP.get()
    return () if step is None else tuple(each for each in (*step.outer, step) if each in running)


def pauses_until(is_done: Callable[[], bool], timeout: float) -> Iterator[float]:
    """Yield the seconds that the caller sleeps, until `is_done` or the timeout."""
    deadline, pause = SystemClock.monotonic() + timeout, _FIRST_PAUSE_S
    while not is_done() and (remaining := deadline - SystemClock.monotonic()) > 0:
        yield min(pause, remaining)
        pause = min(2 * pause, _LONGEST_PAUSE_S)


def can_finish(step: RunningStep) -> bool:
    """Return whether a step continues while the caller blocks its thread."""
    return step.thread is not threading.current_thread()


def finish_steps(running: set[RunningStep]) -> None:
    """Block until the steps of other threads have ended, before raising a suspension."""
    running.difference_update(enclosing_steps(running))  # these cannot finish before the caller
    steps = [step for step in list(running) if can_finish(step) and not step.is_overdue]
    for seconds in pauses_until(lambda: running.isdisjoint(steps), CONCURRENT_STEPS_S):
        time.sleep(seconds)
    for step in running.intersection(steps):
        step.is_overdue = True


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
