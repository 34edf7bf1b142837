"""Handler calls that fail because Python refuses executor calls and threads during its exit.

Every further call could fail in the same way, so the consumer halts instead of using attempts.
"""

from __future__ import annotations

import threading
from concurrent import futures
from typing import TYPE_CHECKING, Final

from embedq.errors import UsageError
from embedq.support.executors import is_exit_delayed

if TYPE_CHECKING:
    from collections.abc import Mapping

    from embedq.broker.backend import Backend
    from embedq.workers.spec import ConsumerSpec

#: Only the message distinguishes these errors from any other RuntimeError.
_REFUSALS: Final = ("interpreter shutdown", "new futures after shutdown", "atexit after shutdown")


def is_exit_refusal(error: BaseException) -> bool:
    """Return whether the exit of this process has caused an error, directly or as a cause."""
    return _has_refusal(error) and _is_exiting()


def _has_refusal(error: BaseException) -> bool:
    seen: set[int] = set()
    remaining: list[BaseException | None] = [error]
    while remaining:
        if (each := remaining.pop()) is None or id(each) in seen:
            continue
        if type(each) is RuntimeError and any(map(_is_refusal_text, each.args)):
            return True
        seen.add(id(each))
        remaining += (each.__cause__, each.__context__)
        remaining += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
    return False


def _is_refusal_text(text: object) -> bool:
    return isinstance(text, str) and any(refusal in text for refusal in _REFUSALS)


def _is_exiting() -> bool:
    """Return whether the exit waits for executors, or runs the exit handlers.

    In between, it waits for non-daemon threads, in which an application can run indefinitely.
    """
    if not threading.main_thread().is_alive():
        return not is_exit_delayed()
    try:  # Python waits for its executors before it marks the main thread as ended.
        executor = futures.ThreadPoolExecutor(1)
        executor.submit(bool)
        executor.shutdown(wait=False)
    except RuntimeError as error:
        return _has_refusal(error)
    return False


def check_halted(
    refusals: Mapping[ConsumerSpec, BaseException], backend: Backend, queue: str | None, call: str
) -> None:
    """Raise UsageError if `call` waits for a halted consumer that no other process replaces.

    `queue` is the queue for which it waits, or None if it may need any queue.
    """
    for spec, refusal in list(refusals.items()):
        if queue not in {None, spec.queue}:
            continue
        stats = backend.admin.group_stats(spec.queue, spec.group)
        if stats.waiting and not (stats.leased or stats.waiters):
            raise UsageError(
                f"{call} cannot finish: the consumer of queue {spec.queue!r} has halted, because "
                "Python refuses executor calls during its exit",
                hint="wait and call stop() before the main thread ends; the messages remain in "
                "the queue for the next start",
            ) from refusal
