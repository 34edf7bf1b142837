"""The worker's part of `at_most_once`: commit a start marker before the job's function runs.

The marker alone prevents a second start. `Lease.has_start_marker` only lets the worker and the
host dead-letter an interrupted call immediately, with its cause, instead of at its next delivery.
"""

from __future__ import annotations

import os
from contextlib import suppress

from embedq.broker.dispositions import NOT_REPEATED
from embedq.broker.settlement.delivery import Delivery
from embedq.errors import EmbedqError, StaleLease
from embedq.jobs.running.attempt import write_fenced
from embedq.workers.outcomes import PermanentFailure


def record_start(delivery: Delivery[bytes]) -> None:
    """Commit the start marker. The job's function must not run if this raises an exception."""
    run_id = _new_run_id()
    try:
        _save_marker(delivery, run_id)
    except BaseException:
        _withdraw_if_stopped(delivery, run_id)
        raise


async def arecord_start(delivery: Delivery[bytes]) -> None:
    """Async variant of `record_start`."""
    import asyncio  # noqa: PLC0415  # lazy import

    from embedq.support.executors import ThreadPool  # noqa: PLC0415  # lazy import

    run_id, loop = _new_run_id(), asyncio.get_running_loop()
    # One thread keeps the requests in order, and other jobs can occupy the default executor.
    thread = ThreadPool(1, "embedq-start-marker")
    try:
        await loop.run_in_executor(thread, _save_marker, delivery, run_id)
    except (Exception, asyncio.CancelledError):
        await loop.run_in_executor(thread, _withdraw_if_stopped, delivery, run_id)
        raise
    finally:
        thread.shutdown(wait=False)


def _new_run_id() -> int:
    """Return a number that identifies a run's requests, also if they are sent again."""
    return int.from_bytes(os.urandom(7))


def _is_stopped(delivery: Delivery[bytes]) -> bool:
    return delivery.cancelled.requested in {"drain", "timeout"}


def _save_marker(delivery: Delivery[bytes], run_id: int) -> None:
    if not write_fenced(delivery, delivery.backend.admin.job_record_start, run_id):
        raise PermanentFailure(f"{NOT_REPEATED}; an earlier run has already started")
    if _is_stopped(delivery):
        raise StaleLease(f"the attempt of job {delivery.id} ended before its function started")
    delivery.lease.has_start_marker = True


def _withdraw_if_stopped(delivery: Delivery[bytes], run_id: int) -> None:
    """Keep a call in the queue if a shutdown or timeout has prevented its start."""
    if _is_stopped(delivery):
        with suppress(EmbedqError):  # The marker then remains, which cannot cause a repeat.
            write_fenced(delivery, delivery.backend.admin.job_withdraw_start, run_id)
            delivery.lease.has_start_marker = False
