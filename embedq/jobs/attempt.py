"""Writes that are valid only for a job's latest attempt."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from embedq.broker.delivery import Delivery
from embedq.errors import StaleLease

if TYPE_CHECKING:
    from asyncio import Task

R = TypeVar("R")


def check_running(delivery: Delivery[Any]) -> None:
    """Raise StaleLease if the attempt was cancelled or has timed out."""
    if not delivery.lease.is_held:
        raise _attempt_ended(delivery)
    check_timeout(delivery)


def check_timeout(delivery: Delivery[Any]) -> None:
    """Raise StaleLease if the attempt has timed out."""
    if delivery.cancelled.reason == "timeout":
        raise _attempt_ended(delivery)


def check_uninterrupted(delivery: Delivery[Any], task: Task[Any] | None = None) -> None:
    """Raise StaleLease if the end of the attempt has interrupted this thread or `task`.

    A step can catch the exception, or see `cancelled`, and return a fallback or a partial result.
    """
    token = delivery.cancelled
    if token.has_interrupted(threading.current_thread()) or (
        task is not None and (token.has_interrupted(task) or task.cancelling())
    ):
        check_running(delivery)


def _attempt_ended(delivery: Delivery[Any]) -> StaleLease:
    return StaleLease(
        f"job {delivery.id} was cancelled or has timed out, so this attempt cannot continue",
        hint="let the exception end this attempt",
    )


def write_fenced(delivery: Delivery[Any], method: Callable[..., R], *args: object) -> R:
    """Call an RPC method that is fenced by the delivery's lease."""
    lease = delivery.lease
    while True:
        token = lease.counter
        try:
            return method(delivery.queue, lease.seq, token, *args)
        except StaleLease:
            if lease.counter == token:  # otherwise a new host has reissued the lease
                raise
