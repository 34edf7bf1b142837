"""Calls that were abandoned after their timeout, and whose failure is not committed yet.

Committing the failure would free the call's ordering, concurrency and unique keys, and make its
retry due. A message with such a key therefore stays leased until the thread or task returns. The
lease also gives it the usual recovery: it survives a failover, and ends with its process.

A call that a drain abandons keeps its ordering keys in the same way. Only the host knows the other
kinds of keys, and the release of a message must not wait for a request to the host.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from functools import partial
from time import perf_counter
from typing import Final

from embedq.errors import EmbedqError, GroupNotFound, QueueNotFound
from embedq.support.locks import new_lock
from embedq.workers.calling.invocation import CancelReason, Invocation, Settlements
from embedq.workers.calling.runner import Runner, count_released

#: Seconds between the reports of one call. A new host knows nothing of the earlier ones.
_REPORT_INTERVAL_S: Final = 2.0


def may_keep_keys(cancel_reason: CancelReason, settlements: Settlements) -> bool:
    """Return whether the outcomes of an abandoned call belong in a `TimedOutCall`."""
    if cancel_reason == "drain":
        return any(lease.key is not None for lease, _ in settlements)
    return cancel_reason == "timeout" and bool(settlements)


class TimedOutCall:
    """The uncommitted outcomes of one call, which `commit` receives in parts. Thread-safe."""

    def __init__(
        self,
        invocation: Invocation,
        cancel_reason: CancelReason,
        settlements: Settlements,
        commit: Callable[[Settlements], object],
        is_running: Callable[[], bool],
    ) -> None:
        self._invocation = invocation
        self._is_running = is_running
        #: The outcomes for which `commit` has not returned.
        self.pending = settlements
        #: The seqs of the messages that the host has not confirmed to be without a key.
        self._keyed = {lease.seq for lease, _ in settlements}
        self._commit = commit
        self._report_at = -math.inf
        if cancel_reason != "timeout":  # There is no timeout to report.
            self._keyed = {lease.seq for lease, _ in settlements if lease.key is not None}
            self._report_at = math.inf
        self._lock = new_lock()

    def report(self, runner: Runner, now: float, on_answer: Callable[[], object]) -> None:
        """Tell the host of the timeout if that is due, and learn which messages have no key.

        The request has its own thread, so that other timeouts are enforced during an outage.
        """
        if now < self._report_at:
            return
        self._report_at = math.inf
        request = partial(self._request, runner, now, on_answer)
        try:
            threading.Thread(target=request, name="embedq-timeout", daemon=True).start()
        except RuntimeError:  # The system's thread limit is reached.
            request()

    def _request(self, runner: Runner, now: float, on_answer: Callable[[], object]) -> None:
        spec, seqs = runner.spec, list(self.kept)
        try:
            keyless = runner.backend.admin.report_timeout(spec.queue, spec.group, seqs)
        except (QueueNotFound, GroupNotFound):
            keyless = seqs
        except EmbedqError:  # The host is unavailable.
            keyless = []
        finally:
            self._report_at = now + _REPORT_INTERVAL_S
        if keyless:
            self._keyed = self._keyed.difference(keyless)
            on_answer()

    @property
    def kept(self) -> tuple[int, ...]:
        """The seqs of the messages that keep their keys. A forced cancellation ends a lease."""
        leases = (lease for lease, _ in self.pending)
        return tuple(each.seq for each in leases if each.is_held and each.seq in self._keyed)

    def settle(self, *, keep_keys: bool) -> None:
        """Commit the outcomes, or with `keep_keys` only those of the messages without a key."""
        with self._lock:
            kept = set(self.kept) if keep_keys else set()
            due = [pair for pair in self.pending if pair[0].seq not in kept]
            if due:
                self._commit(due)
                self.pending = [pair for pair in self.pending if pair[0].seq in kept]

    def hand_over(self, runner: Runner) -> int:
        """Let the call keep its keys after a drain. Return how many messages have finished."""
        if self._report_at == -math.inf:  # The drain has just abandoned the call.
            self._request(runner, math.inf, bool)
        with self._lock:
            seqs = self.kept
            kept = [pair for pair in self.pending if pair[0].seq in seqs]
            if not (kept and runner.keep_call and runner.keep_call(kept, self._is_running)):
                return 0
            self.pending = [pair for pair in self.pending if pair[0].seq not in seqs]
        runner.kept_leases.update(lease for lease, _ in kept)
        now, invocation = perf_counter(), self._invocation
        runner.attempt_log.record(invocation, kept, now - (invocation.began or now))
        return len(kept) - count_released(kept)
