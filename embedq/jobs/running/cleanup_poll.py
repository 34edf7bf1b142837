"""Tells a running job that reads `current_job().cancelled` of a cancellation with cleanup.

A job that has stored a step or wait is not told, because it could return instead of compensating.
"""

from __future__ import annotations

import math
import threading
from contextlib import suppress
from typing import Any, Final

from embedq.broker.settlement.delivery import Delivery
from embedq.clock import SystemClock
from embedq.errors import EmbedqError

#: The time before a run's first request, and between requests.
_INTERVAL_S: Final = 0.5
#: How long the job waits for a response. Its next check receives a later one.
_RESPONSE_S: Final = 0.05


class CleanupPoll:
    """Asks the host in a thread, so that the job is not blocked while the host is unavailable."""

    def __init__(self, delivery: Delivery[Any], started: float) -> None:
        self._delivery = delivery
        self._next_at = started + _INTERVAL_S
        self._is_requested = False

    def is_requested(self) -> bool:
        """Return whether the job must stop, as of the latest response."""
        if not self._is_requested and SystemClock.monotonic() >= self._next_at:
            self._next_at = math.inf
            thread = threading.Thread(target=self._ask, name="embedq-cleanup-poll", daemon=True)
            thread.start()
            thread.join(_RESPONSE_S)
        return self._is_requested

    def _ask(self) -> None:
        with suppress(EmbedqError):  # the host is unavailable
            admin, seq = self._delivery.backend.admin, self._delivery.seq
            if admin.job_ended_waits(seq, []).is_cleanup_requested:
                stored = admin.job_journal(seq)
                entries = (stored.steps, stored.errors, stored.sleeps, stored.waits)
                self._is_requested = not (any(entries) or stored.state.continuations)
                return  # the result is final
        self._next_at = SystemClock.monotonic() + _INTERVAL_S
