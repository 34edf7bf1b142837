"""Injects an asynchronous exception at each point where CPython can deliver one.

CPython checks for signals on function entry, after a call into C, and on a backward jump. Raising
from a trace function at arbitrary instructions would report impossible failures, such as an
exception between the last statement of a `with` block and its exit. The trace function therefore
only makes a signal pending, and the interpreter raises the exception at its next check.
"""

from __future__ import annotations

import dis
import gc
import logging
import signal
import sys
import threading
from _thread import interrupt_main
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import pairwise, product
from types import CodeType, FrameType
from typing import Any

from embedq.telemetry.log_records import LOGGERS
from tests.platforms import WINDOWS


@lru_cache(None)
def _check_offsets(code: CodeType) -> frozenset[int]:
    """Return the offsets of the instructions that check for signals.

    On CPython 3.15, a signal during the `__enter__` call skips `__exit__` only under opcode
    tracing, so that call is excluded. `test_interrupt_timer.py` covers it without tracing.
    """
    return frozenset(
        instruction.offset
        for previous, instruction in pairwise(dis.get_instructions(code))
        if instruction.opname.startswith("CALL") or "JUMP_BACKWARD" in instruction.opname
        if not (sys.version_info >= (3, 15) and previous.opname == "LOAD_SPECIAL")
    )


class Interruption:
    """Raises `kind` at the `number`-th interruption point of a call in the main thread.

    `where` remains None if the call has fewer points.
    """

    def __init__(self, number: int, kind: type[BaseException] = KeyboardInterrupt) -> None:
        self.number = number
        self._kind = kind
        self._raised: BaseException | None = None
        self.points = 0
        self.where: str | None = None
        # A missing-key lookup triggers SIGINT without a call instruction, which would deliver the
        # exception inside the trace function.
        self._trigger: defaultdict[str, None] = defaultdict(interrupt_main)

    def _raise(self, *_: object) -> None:
        assert self.where is not None, "unexpected SIGINT"
        self._raised = self._kind("interrupted")
        raise self._raised

    def _trace(self, frame: FrameType, event: str, argument: object) -> Any:
        frame.f_trace = self._trace  # newer versions enable opcode events only if this is set
        frame.f_trace_lines = False
        frame.f_trace_opcodes = True
        if event == "call" or (
            event == "opcode" and frame.f_lasti in _check_offsets(frame.f_code)
        ):
            self.points += 1
            if self.points == self.number:
                code = frame.f_code
                self.where = f"{code.co_qualname}:{frame.f_lineno}+{frame.f_lasti}"
                self._trigger["Ctrl-C"]
        return self._trace

    def during(self, call: Callable[[], object]) -> bool:
        """Run the call and return whether it was interrupted. Other exceptions propagate.

        An exception raised while a generator is finalized is only printed, and the call continues.
        """
        # Before Python 3.13, an interrupt while a logger fills its level cache leaves logging's
        # own lock held, so fill the caches first.
        for name, level in product(LOGGERS, logging.getLevelNamesMapping().values()):
            logging.getLogger(name).isEnabledFor(level)
        before, profile = sys.gettrace(), sys.getprofile()
        sys.setprofile(None)  # it would receive the exception just before a lock's `__exit__`
        handler = signal.signal(signal.SIGINT, self._raise)
        gc.disable()  # finalizers of unrelated objects would add interruption points
        sys.settrace(self._trace)
        try:
            call()
        except BaseException as error:
            if self._raised is None or self._raised not in (error, error.__cause__):
                raise
        finally:
            sys.settrace(before)
            sys.setprofile(profile)
            gc.enable()
            signal.signal(signal.SIGINT, handler)
        return self.where is not None


def interruptions(
    first: int = 1, step: int = 1, kind: type[BaseException] = KeyboardInterrupt
) -> Iterator[Interruption]:
    """Yield an interruption for every `step`-th point, indefinitely."""
    number = first
    while True:
        yield Interruption(number, kind)
        number += step


def press_ctrl_c() -> None:
    """Send SIGINT to the main thread. Windows runs the C handler on another thread instead."""
    if WINDOWS:
        signal.raise_signal(signal.SIGINT)
    else:
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
