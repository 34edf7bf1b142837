"""The worker's part of `at_most_once`: commit a start marker before the job's function runs.

The marker alone prevents a second start. `Lease.has_start_marker` only lets the worker and the
host dead-letter an interrupted call immediately, with its cause, instead of at its next delivery.
"""

from __future__ import annotations

import os
from typing import Final

from embedq.broker.delivery import Delivery
from embedq.broker.dispositions import NOT_REPEATED
from embedq.decisions import Retry
from embedq.errors import UnsupportedOption
from embedq.jobs.attempt import write_fenced
from embedq.workers.outcomes import PermanentFailure

#: The delay of a call after a failover to an older host, which gives a deploy time to finish.
_OLDER_HOST_DELAY_S: Final = 60.0


def record_start(delivery: Delivery[bytes]) -> None:
    """Commit the start marker. The job's function must not run if this raises an exception."""
    run_id = int.from_bytes(os.urandom(7))  # identifies a request that is sent again
    try:
        may_start = write_fenced(delivery, delivery.backend.admin.job_record_start, run_id)
    except UnsupportedOption as error:
        raise Retry(_OLDER_HOST_DELAY_S) from error
    if not may_start:
        raise PermanentFailure(f"{NOT_REPEATED}; an earlier run has already started")
    delivery.lease.has_start_marker = True
