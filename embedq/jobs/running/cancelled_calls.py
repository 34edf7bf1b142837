"""Ends a redelivered call that was cancelled with cleanup and has nothing to compensate.

Such a call has no step or wait that could raise `JobCancelled`, so its function would run again.
"""

from __future__ import annotations

from typing import Final

from embedq.broker.settlement.delivery import Delivery
from embedq.jobs.context import RunContext
from embedq.jobs.running.attempt import call_store
from embedq.jobs.workflows import run_end
from embedq.storage.rows import CANCELLED_HEADER

_HEADER: Final = CANCELLED_HEADER.encode()


def may_be_cancelled(delivery: Delivery[bytes]) -> bool:
    """Return whether to call `end_if_cancelled`. This does not read the store."""
    return _HEADER in (delivery.lease.message.headers or b"")


def end_if_cancelled(delivery: Delivery[bytes], context: RunContext) -> bool:
    """End the job as cancelled if its function must not run again. Return whether it has ended."""
    stored = call_store(delivery, delivery.backend.admin.job_journal, delivery.seq)
    if stored.state.cleanup != "requested" or stored.has_entries or stored.state.continuations:
        return False
    run_end.end_delivery(context.waits)
    return True
