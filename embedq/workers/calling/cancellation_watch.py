"""Detects the forced cancellation of a running call of a job with `interruptible=True`.

Only the job's stored state counts, because a purge or an outage can also end a lease.
"""

from __future__ import annotations

import math
import threading
from contextlib import suppress
from typing import Final

from embedq.broker.backend import Backend
from embedq.clock import SystemClock
from embedq.errors import EmbedqError

#: The least time between the requests for one call.
INTERVAL_S: Final = 0.25
#: How long the host holds a request for a job that has not ended.
_WAIT_S: Final = 5.0


class CancellationWatch:
    """Queries the host in a thread, so that timeouts are still enforced during an outage."""

    def __init__(self, backend: Backend, seq: int, delay_s: float = 0.0) -> None:
        self.seq = seq
        self._backend = backend
        self._next_at = SystemClock.monotonic() + delay_s
        self._is_cancelled = False

    def is_cancelled(self) -> bool:
        """Return the latest result without blocking. Call it periodically."""
        if not self._is_cancelled and SystemClock.monotonic() >= self._next_at:
            self._next_at = math.inf
            try:
                threading.Thread(target=self._query, name="embedq-cancel", daemon=True).start()
            except RuntimeError:  # The system's thread limit is reached.
                self._next_at = 0.0
        return self._is_cancelled

    def _query(self) -> None:
        with suppress(EmbedqError):  # The host is unavailable.
            self._backend.admin.job_wait(self.seq, _WAIT_S)
            record = self._backend.admin.job_get(self.seq)
            self._is_cancelled = record is not None and record.state == "cancelled"
        self._next_at = SystemClock.monotonic() + INTERVAL_S
