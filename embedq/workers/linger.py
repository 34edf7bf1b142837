"""Decide from when `linger` counts for the messages of a batch.

It normally counts from the put, so that a backlog starts at once. Retries, and the messages that
a rate admits, become available one by one long after their put, so for them it counts from the
claim. The last attempts are excepted: jitter separates them from the message that fails a batch.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from embedq.broker.state import Lease
from embedq.policy import RetryPolicy
from embedq.workers.spec import ConsumerSpec

#: Later attempts are not collected, so that a bad message does not delay the others forever.
_LAST_COLLECTED_ATTEMPT: Final = 3
#: This many attempts at the end of a limit are not collected.
_SEPARATE_ATTEMPTS: Final = 2


class LingerRules(NamedTuple):
    """The rules for one consumer with its current retry policy."""

    spec: ConsumerSpec
    policy: RetryPolicy
    #: Whether the consumer has a rate, which may withhold messages that are due.
    is_throttled: bool

    def waited_s(self, batch: Sequence[Lease], now_ms: int) -> float:
        """Return the longest wait of the messages for which `linger` counts from the put."""
        if self._exhausts_rate(batch):
            return _longest_wait_s(batch, now_ms)
        from_put = [each for each in batch if not self._counts_from_claim(each, now_ms)]
        return _longest_wait_s(from_put, now_ms)

    def must_stay_apart(
        self, batch: Sequence[Lease], claimed: Sequence[Lease], now_ms: int
    ) -> bool:
        """Return whether a late attempt would join a batch that waits only to collect others."""
        if all(self._is_early_attempt(each, now_ms) for each in claimed):
            return False
        return _longest_wait_s(batch, now_ms) > self.spec.linger

    def _exhausts_rate(self, batch: Sequence[Lease]) -> bool:
        """Return whether the rate can admit no further message before `linger` ends."""
        rates = [each.rate for each in self.spec.limits if each.rate]
        linger_ms = self.spec.linger * 1000
        return any(len(batch) >= rate.count and rate.period_ms > linger_ms for rate in rates)

    def _counts_from_claim(self, lease: Lease, now_ms: int) -> bool:
        if lease.attempt == 1 and not self.is_throttled:
            return False
        if lease.key is not None or any(each.concurrency_per_key for each in self.spec.limits):
            return False  # its lease can block the messages for which the batch would wait
        return self._is_early_attempt(lease, now_ms)

    def _is_early_attempt(self, lease: Lease, now_ms: int) -> bool:
        """Return whether attempts and time remain for the message if a collected batch fails."""
        message = lease.message
        age_s = (now_ms - message.put_at) / 1000 + self.spec.linger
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
