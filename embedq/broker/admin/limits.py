"""RPC methods for the attempt, rate and concurrency limits of a group."""

from __future__ import annotations

from embedq.broker.jobs import held_keys
from embedq.broker.jobs.declarations import caller
from embedq.broker.limits import declarations as declared_limits, keys as limit_keys
from embedq.broker.limits.options import DeliveryLimit, QuotaValues, RateDelays
from embedq.broker.producer_admin.base import AdminBase, recorded


class LimitAdmin(AdminBase):
    """Declares limits, and exchanges limit keys with workers."""

    def set_attempt_limits(
        self,
        queue: str,
        group: str,
        limit: int | None,
        jobs: dict[str, int | None],
        is_renewal: bool,  # noqa: FBT001
    ) -> None:
        """Declare the attempt limits of the caller's consumers of a group, and of their jobs.

        0 means unlimited, and None sets no limit. A renewal repeats a declaration after a
        reconnection, so it does not replace the stored limit of a consumer that started later.
        """
        found, declared = self._group(queue, group), self._engine.attempt_limits
        declared.declare(found, caller.get(), limit, jobs, is_renewal=is_renewal)

    @recorded
    def set_limits(
        self,
        queue: str,
        group: str,
        limits: list[DeliveryLimit],
        quotas: dict[str, QuotaValues] | None = None,
    ) -> None:
        """Replace a group's limits, and declare the values of quotas. They survive restarts."""
        declared_limits.set_limits(self._engine, self._group(queue, group), limits, quotas or {})

    def limits(self, queue: str, group: str) -> list[DeliveryLimit]:
        """Return a group's rate and concurrency limits."""
        return list(declared_limits.limits_of(self._group(queue, group)))

    def rate_delays(self, queue: str, group: str) -> RateDelays:
        """Return the seconds until a group's rates next admit a message."""
        return declared_limits.rate_delays(self._engine, self._group(queue, group))

    def report_timeout(self, queue: str, group: str, seqs: list[int]) -> list[int]:
        """Record that a handler runs past its timeout, and return its messages without a key."""
        return held_keys.report_timeout(self._engine, self._group(queue, group), seqs)

    def limit_keys_exchange(
        self, queue: str, group: str, keys: dict[int, tuple[str, int]]
    ) -> dict[int, tuple[int, bytes]]:
        """Report limit keys and costs by seq, and return the next kinds and bodies to compute."""
        return limit_keys.exchange_keys(self._engine, self._group(queue, group), keys)

    def limit_keys_wait(self, queue: str, group: str, timeout: float) -> None:
        """Wait until a message needs a limit key, for at most `timeout` seconds or one minute."""
        limit_keys.wait_for_requests(self._engine, self._group(queue, group), timeout)

    async def _async_limit_keys_wait(self, queue: str, group: str, timeout: float) -> None:
        await limit_keys.await_requests(self._engine, self._group(queue, group), timeout)
