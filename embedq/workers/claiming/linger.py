"""Decide from when `linger` counts for the messages of a batch.

It normally counts from the put, so that a backlog starts at once. Retries, and the messages that
a rate admits, become available one by one long after their put, so for them it counts from the
claim. The last attempts are excepted: jitter separates them from the message that fails a batch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from embedq.broker.limits.options import RateDelays
from embedq.broker.state import Lease
from embedq.policy import RetryPolicy
from embedq.workers.consumer.spec import ConsumerSpec

#: Later attempts are not collected, so that a bad message does not delay the others forever.
_LAST_COLLECTED_ATTEMPT: Final = 3
#: This many attempts at the end of a limit are not collected.
_SEPARATE_ATTEMPTS: Final = 2


class LingerRules(NamedTuple):
    """The rules for one consumer with its current retry policy."""

    spec: ConsumerSpec
    policy: RetryPolicy
    #: Requests the current delays from the host.
    rate_delays: Callable[[], RateDelays]

    @property
    def has_rate(self) -> bool:
        """Whether the consumer has a rate, of its own or of a quota."""
        return any(map(self.spec.may_have_rate, self.spec.limits))

    def remaining_s(self, batch: Sequence[Lease], limit_s: float, now_ms: int) -> float:
        """Return how long the batch may wait before the next check, up to `limit_s`."""
        if (from_put_s := self.spec.options.linger - _longest_wait_s(batch, now_ms)) > 0:
            return min(limit_s, from_put_s)
        from_put = [each for each in batch if not self._counts_from_claim(each, now_ms)]
        remaining_s = min(limit_s, self.spec.options.linger - _longest_wait_s(from_put, now_ms))
        if remaining_s <= 0 or not self.has_rate:
            return remaining_s
        delays = self.rate_delays()
        if delays.due_s < remaining_s:
            return remaining_s
        # Only retries still wait, for other retries that are not due yet.
        first_attempts = [each for each in batch if each.attempt == 1]
        remaining_s = min(
            remaining_s, self.spec.options.linger - _longest_wait_s(first_attempts, now_ms)
        )
        if delays.any_s < remaining_s:
            return remaining_s
        return 0.0

    def must_stay_apart(
        self, batch: Sequence[Lease], claimed: Sequence[Lease], now_ms: int
    ) -> bool:
        """Return whether a late attempt would join a batch that waits only to collect others."""
        if all(self._is_early_attempt(each, now_ms) for each in claimed):
            return False
        return _longest_wait_s(batch, now_ms) > self.spec.options.linger

    def _counts_from_claim(self, lease: Lease, now_ms: int) -> bool:
        if lease.attempt == 1 and not self.has_rate:
            return False
        declared = [each.declared or {} for each in self.spec.quotas]
        has_slots = any(each.concurrency_per_key for each in self.spec.limits) or any(
            each.get("concurrency") or each.get("concurrency_per_key") for each in declared
        )
        if lease.key is not None or has_slots:
            return False  # its lease can block the messages for which the batch would wait
        return self._is_early_attempt(lease, now_ms)

    def _is_early_attempt(self, lease: Lease, now_ms: int) -> bool:
        """Return whether attempts and time remain for the message if a collected batch fails."""
        message = lease.message
        age_s = (now_ms - message.put_at) / 1000 + self.spec.options.linger
        if self.policy.max_age is not None and age_s > self.policy.max_age / 2:
            return False
        if message.expires is not None and age_s > (message.expires - message.put_at) / 1000 / 2:
            return False
        if lease.attempt == 1:
            has_final_errors = self.policy.give_up_on or self.policy.retry_on
            return lease.max_attempts != 1 and not has_final_errors
        if lease.max_attempts and lease.attempt > lease.max_attempts - _SEPARATE_ATTEMPTS:
            return False
        return lease.attempt <= _LAST_COLLECTED_ATTEMPT


def _longest_wait_s(leases: Sequence[Lease], now_ms: int) -> float:
    due = (max(each.message.put_at, each.message.due or 0) for each in leases)
    return (now_ms - min(due, default=now_ms)) / 1000
