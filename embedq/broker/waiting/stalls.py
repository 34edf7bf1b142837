"""Warn about a call that has made no progress, and that nothing running can complete."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol

from embedq.broker.core import HANDLER_OF, AdminHooks, Core
from embedq.broker.state import QueueState
from embedq.clock import SystemClock
from embedq.errors import EmbedqError
from embedq.support.imports import imported_module

if TYPE_CHECKING:
    from asyncio import Future


class _Queue(Protocol):
    @property
    def name(self) -> str: ...


class _Backend(Protocol):
    @property
    def path(self) -> str: ...

    @property
    def admin(self) -> AdminHooks: ...


WARN_AFTER_S: Final = 10.0
START_HINT: Final = "with `with broker:` or `embedq run MODULE`"
_logged_at: dict[str, float] = {}


def warn(text: str) -> None:
    """Log a warning, unless a concurrent call has just logged the same one."""
    now = SystemClock.monotonic()
    for earlier, logged_at in list(_logged_at.items()):
        if now - logged_at >= WARN_AFTER_S:
            _logged_at.pop(earlier, None)
    if text not in _logged_at:
        _logged_at[text] = now
        logging.getLogger("embedq").warning("%s", text)


def check_put(backend: _Backend, queues: Sequence[_Queue]) -> bool:
    """Warn if a put into `queues` cannot complete, and return whether that is the case.

    Raises UsageError instead if the exit of this process is the cause.
    """
    exit_waits = imported_module("embedq.broker.waiting.exit_waits")  # Every start imports it.
    if exit_waits is not None and exit_waits.applies_to(backend.path):
        for queue in queues:
            exit_waits.check_put(backend, queue.name)
    with suppress(EmbedqError):  # the put reports the error
        for text in backend.admin.put_blockers([q.name for q in queues], HANDLER_OF.get()):
            warn(f"a put or enqueue is waiting for space in {backend.path}: {text}")
            return True
    return False


async def await_put(backend: _Backend, queues: Sequence[_Queue], response: Future[None]) -> None:
    """Call `check_put` periodically, until it warns or the future `response` is done."""
    import asyncio  # noqa: PLC0415

    from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

    while not (await asyncio.wait([response], timeout=WARN_AFTER_S))[0]:
        if await to_thread_or_here(check_put, backend, queues):
            return


def put_blockers(engine: Core, queue: QueueState, caller: object) -> Iterator[str]:
    """Yield the reasons why no consumer can free space in a queue, each with its remedy."""
    if not queue.blocked_puts or SystemClock.monotonic() - queue.freed_at < WARN_AFTER_S:
        return
    full = f"queue {queue.name!r} is full (max_length={queue.policy.max_length})"
    if queue.paused and not any(group.leases for group in queue.groups):
        yield f"{full} and paused; call queue.resume()"
    if not queue.groups:
        yield f"{full} and has no consumer; start one {START_HINT}"
    consumers = [c for each in engine.process_registry.processes() for c in each.consumers]
    for group in queue.groups:
        key, leased, idle = (queue.name, group.name), len(group.leases), len(group.waiters)
        if group.hold_ms is not None or queue.stored - group.settled < queue.length:
            continue  # a stream, or another group is further behind
        slots = sum(c.concurrency for c in consumers if (c.queue, c.group) == key)
        if not (slots or leased or idle):
            yield (
                f"{full}, and its group {group.name!r} has no running consumer; start one "
                f"{START_HINT}, or remove the group if it is unused"
            )
        elif key == caller and 0 < min(leased, slots - idle) <= len(queue.blocked_puts):
            yield (
                f"{full}, and the running handlers of its group {group.name!r} all wait to put "
                "into it, which is a deadlock; declare the queue with max_length=None"
            )
