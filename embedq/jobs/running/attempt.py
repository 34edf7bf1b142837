"""The calls that embedq makes for a running job, which last as long as its attempt."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar

from embedq.broker.settlement.delivery import Delivery
from embedq.broker.waiting.store_waits import StoreWaits
from embedq.errors import StaleLease, StorageError

if TYPE_CHECKING:
    from asyncio import Task

    from embedq.workers.calling.invocation import Invocation

R = TypeVar("R")

_log = logging.getLogger("embedq.jobs")

_RETRY_S: Final = 0.25


def check_running(delivery: Delivery[Any]) -> None:
    """Raise StaleLease if the attempt was cancelled or has timed out."""
    if not delivery.lease.is_held:
        raise _attempt_ended(delivery)
    check_timeout(delivery)


def check_supervisor(delivery: Delivery[Any]) -> None:
    """Raise StaleLease if the job's Spark work was interrupted. It may have caught the errors."""
    if delivery.supervisor is not None:
        delivery.supervisor.check()


def store_supervised_progress(delivery: Delivery[Any]) -> None:
    """Store the task counts of the job's Spark work, before a suspension ends the lease."""
    if delivery.supervisor is not None:
        delivery.supervisor.store_progress()


def check_timeout(delivery: Delivery[Any]) -> None:
    """Raise StaleLease if the attempt has timed out, or fails `check_supervisor`."""
    check_supervisor(delivery)
    if delivery.cancelled.requested == "timeout":
        raise _attempt_ended(delivery)


def has_seen_drain(delivery: Delivery[Any]) -> bool:
    """Return whether the job knows of a shutdown, so that anything it computes may be partial."""
    return delivery.cancelled.seen == "drain"


def check_drain(delivery: Delivery[Any]) -> None:
    """Raise StaleLease if `has_seen_drain` is true. The job is then released."""
    if delivery.lease.has_start_marker and delivery.cancelled.requested == "drain":
        # A suspension would let the next run repeat the steps that the shutdown has interrupted.
        raise StaleLease(
            f"job {delivery.id} was interrupted by a shutdown, and has at_most_once=True",
            hint="let the exception end this attempt; the job becomes a dead letter",
        )
    if has_seen_drain(delivery):
        raise StaleLease(
            f"job {delivery.id} was interrupted by a shutdown, so this attempt cannot continue",
            hint="let the exception end this attempt; the job runs again",
        )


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


def call_store(delivery: Delivery[Any], method: Callable[..., R], *args: object) -> R:
    """Call an idempotent RPC method, and repeat it while the store is unavailable.

    Raises:
        StaleLease: The attempt has ended in the meantime.
    """
    if (waits := delivery.store_waits) is None:
        waits = delivery.store_waits = StoreWaits()
    monotonic, is_reported = delivery.backend.monotonic, False
    waits.start(started := monotonic())
    try:
        while True:
            check_database(delivery)
            try:
                return method(*args)
            except StorageError as error:
                if not error.retryable:
                    raise
                if not delivery.lease.is_held:
                    raise _attempt_ended(delivery) from error
                if not is_reported:
                    _log.warning("job %s waits for the database: %s", delivery.id, error)
            finally:
                check_database(delivery)  # the response can be about another job
            is_reported = True
            time.sleep(_RETRY_S)
    finally:
        waits.finish(started, monotonic())


def check_database(delivery: Delivery[Any]) -> None:
    """Raise StaleLease if the database was replaced, so that the seq can mean another job."""
    if (ids := delivery.lease.ids) is not None and ids.is_replaced:
        raise StaleLease(
            f"the database was recreated or restored while job {delivery.id} was running",
            hint="let the exception end this attempt",
        )


def write_fenced(delivery: Delivery[Any], method: Callable[..., R], *args: object) -> R:
    """Call an RPC method that is fenced by the delivery's lease, and by its abandonment."""
    if delivery.cancelled.requested == "timeout" and _is_abandoned(delivery):
        raise _attempt_ended(delivery)  # a call that keeps its keys still has its lease
    return write_leased(delivery, method, *args)


def write_leased(delivery: Delivery[Any], method: Callable[..., R], *args: object) -> R:
    """Like `write_fenced`, but also for a call that keeps its keys after its timeout."""
    check_supervisor(delivery)
    lease = delivery.lease
    while True:
        token = lease.counter
        try:
            return call_store(delivery, method, delivery.queue, lease.seq, token, *args)
        except StaleLease:
            if lease.counter == token:  # otherwise a new host has reissued the lease
                _record_stale_write(delivery)  # the job may catch the exception
                raise


def _is_abandoned(delivery: Delivery[Any]) -> bool:
    invocation = _invocation_of(delivery)
    return invocation is not None and invocation.taken


def _record_stale_write(delivery: Delivery[Any]) -> None:
    if (invocation := _invocation_of(delivery)) is not None:
        invocation.has_stale_write = True


def record_start_error(delivery: Delivery[Any], error: Exception) -> None:
    """Keep the reason why a call cannot start, so that no hook can suppress it."""
    if (invocation := _invocation_of(delivery)) is not None:
        invocation.start_error = error


def record_step_error(delivery: Delivery[Any], error: BaseException) -> None:
    """Keep the exception of a step that is retried, so that a sandbox can raise it."""
    if (invocation := _invocation_of(delivery)) is not None and invocation.step_error is None:
        invocation.step_error = error


def _invocation_of(delivery: Delivery[Any]) -> Invocation | None:
    reference = getattr(delivery, "invocation", None)
    return None if reference is None else reference()
