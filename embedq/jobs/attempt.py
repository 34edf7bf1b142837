"""Writes that are valid only while a job's attempt holds its lease."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from embedq.broker.delivery import Delivery
from embedq.errors import StaleLease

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


def _attempt_ended(delivery: Delivery[Any]) -> StaleLease:
    return StaleLease(
        f"job {delivery.id} was cancelled or has timed out, so it cannot run or store a step",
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
