"""Handler calls that fail because Python refuses executor calls and threads during its exit.

Every further call could fail in the same way, so the consumer halts instead of using attempts.
"""

from __future__ import annotations

import threading
from concurrent import futures
from typing import TYPE_CHECKING, Final

from embedq.broker.features import Feature
from embedq.decisions import DeliveryOutcome
from embedq.errors import UsageError
from embedq.support.executors import is_exit_delayed
from embedq.workers.outcomes import PermanentFailure

if TYPE_CHECKING:
    from collections.abc import Mapping

    from embedq.broker.backend import Backend
    from embedq.workers.spec import ConsumerSpec

#: Only the message distinguishes these errors from any other RuntimeError.
_REFUSALS: Final = ("interpreter shutdown", "new futures after shutdown", "atexit after shutdown")


def is_exit_refusal(error: BaseException) -> bool:
    """Return whether the exit of this process has caused an error.

    A handler that has caught the refusal, and raises its own error or decision, has handled it.
    """
    return _has_refusal(error) and _is_exiting()


def _has_refusal(error: BaseException) -> bool:
    seen: set[int] = set()
    remaining: list[BaseException | None] = [error]
    while remaining:
        each = remaining.pop()
        is_decision = isinstance(each, DeliveryOutcome) and type(each) is not PermanentFailure
        if each is None or is_decision or id(each) in seen:
            continue
        if type(each) is RuntimeError and any(map(_is_refusal_text, each.args)):
            return True
        seen.add(id(each))
        remaining.append(each.__cause__)
        remaining += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
    return False


def _is_refusal_text(text: object) -> bool:
    return isinstance(text, str) and any(refusal in text for refusal in _REFUSALS)


def _is_exiting() -> bool:
    """Return whether the exit has begun. With a non-daemon thread, the application still runs."""
    if is_exit_delayed():
        return False
    if not threading.main_thread().is_alive():
        return True
    try:  # Python waits for its executors before it marks the main thread as ended.
        executor = futures.ThreadPoolExecutor(1)
        executor.submit(bool)
        executor.shutdown(wait=False)
    except RuntimeError as error:
        return _has_refusal(error)
    return False


def check_halted(
    refusals: Mapping[ConsumerSpec, BaseException], backend: Backend, queue: str, call: str
) -> None:
    """Raise UsageError if a queue's messages wait for a halted consumer that has no substitute."""
    for spec, refusal in list(refusals.items()):
        if spec.queue == queue and _is_unconsumed(backend, spec):
            raise UsageError(
                f"{call} cannot finish: the consumer of queue {queue!r} has halted, because "
                "Python refuses executor calls during its exit",
                hint="wait and call stop() before the main thread ends; the messages remain in "
                "the queue for the next start",
            ) from refusal


def _is_unconsumed(backend: Backend, spec: ConsumerSpec) -> bool:
    stats = backend.admin.group_stats(spec.queue, spec.group)
    if not stats.waiting or stats.leased or stats.waiters:
        return False
    processes = backend.admin.processes() if backend.supports(Feature.MONITORING) else []
    consumers = (consumer for process in processes for consumer in process.consumers)
    return not any((each.queue, each.group) == (spec.queue, spec.group) for each in consumers)
