"""Handler calls that fail because Python refuses executor calls and threads during its exit.

Such a failure says nothing about the message, so it uses no attempt. The refusal lasts until the
process ends, so this process does not call the handler for that message again.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NoReturn

from embedq.decisions import Reject
from embedq.workers.consumer.routes import Route
from embedq.workers.consumer.spec import ConsumerSpec
from embedq.workers.outcomes import PermanentFailure

if TYPE_CHECKING:
    from embedq.broker.state import Lease

#: Only the message distinguishes these errors from any other RuntimeError.
_REFUSALS: Final = ("interpreter shutdown", "new futures after shutdown", "atexit after shutdown")
#: How long a consumer holds a message that was refused earlier, so that it does not spin.
_PAUSE_S: Final = 0.1


def is_exiting() -> bool:
    """Return whether the program has ended. The main thread is alive until its executors end."""
    return getattr(threading, "_SHUTTING_DOWN", False) or not threading.main_thread().is_alive()


def is_exit_refusal(error: BaseException) -> bool:
    """Return whether the exit has caused an error. A handler's `Reject` remains its decision."""
    if not is_exiting():
        return False
    seen: set[int] = set()
    remaining: list[BaseException | None] = [error]
    while remaining:
        each = remaining.pop()
        is_rejection = isinstance(each, Reject) and type(each) is not PermanentFailure
        if each is None or is_rejection or id(each) in seen:
            continue
        if isinstance(each, RuntimeError) and any(map(_is_refusal_text, each.args)):
            return True
        seen.add(id(each))
        remaining += (each.__cause__, each.__context__)
        remaining += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
    return False


def _is_refusal_text(text: object) -> bool:
    return isinstance(text, str) and text.endswith(_REFUSALS)


def record(refused: set[int], leases: Sequence[Lease], spec: ConsumerSpec, path: str) -> None:
    """Add messages to the `refused` ones of a consumer, and warn about the first."""
    from embedq.broker.waiting import exit_waits  # noqa: PLC0415  # lazy import

    is_first = not refused
    refused.update(lease.seq for lease in leases)
    if is_first:
        exit_waits.record_refusals(path, (spec.queue, spec.group), refused)
        with suppress(Exception):  # A broken log handler must not prevent the release.
            logging.getLogger("embedq.workers").warning(
                "a handler of queue %r needs an executor, which Python refuses after the main "
                "thread has ended, so its messages remain queued; call Thread.join() in the main "
                "thread for each thread that uses the broker",
                spec.queue,
            )


def skip_handler(route: Route) -> Route:
    """Return a route that repeats the refusal after a pause, instead of calling the handler."""
    return Route(_arefuse if route.is_async else _refuse, route.is_async, None, route.retry)


def _refuse(*_: object) -> NoReturn:
    time.sleep(_PAUSE_S)
    raise RuntimeError(_REFUSALS[0])


async def _arefuse(*_: object) -> NoReturn:
    import asyncio  # noqa: PLC0415  # only async consumers load it

    await asyncio.sleep(_PAUSE_S)
    raise RuntimeError(_REFUSALS[0])
