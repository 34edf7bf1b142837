"""Settle and claim on behalf of a consumer: retries after backend errors, and batch collection."""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from embedq.broker.dispositions import RELEASED
from embedq.broker.limits.options import RateDelays
from embedq.broker.state import KeyTail, Lease, Waiter
from embedq.errors import NoHost, StoreCorrupt, StoreFailed, WrongVersion
from embedq.support.database_url import OUTAGE_REPORT_S, is_postgres_url
from embedq.workers.calling.invocation import Settlements
from embedq.workers.calling.runner import Runner
from embedq.workers.claiming.linger import LingerRules
from embedq.workers.claiming.prefetch import PrefetchBuffer, split_releases
from embedq.workers.claiming.shared_claims import SharedClaims
from embedq.workers.consumer.groups import is_lost
from embedq.workers.supervision import MAX_BACKOFF_S, MIN_BACKOFF_S

if TYPE_CHECKING:
    from embedq.ipc.client.engine import Fetch

#: From this claim size, a worker process claims again while it handles the messages.
_PIPELINE_MIN: Final = 32
#: The longest backoff while there is no host, so that consumers resume soon after a failover.
_NO_HOST_BACKOFF_S: Final = 0.25
#: How many times a settlement is retried after the consumer has been closed.
_FINAL_RETRIES: Final = 10
#: Seconds between the checks for successors, and for the end of a backlog, while a batch lingers.
#: Neither wakes a claim.
_LINGER_POLL_S: Final = 0.25


def _awaits_host(error: Exception) -> bool:
    """Return whether there is no host, or the host is another process whose store has stopped."""
    return isinstance(error, NoHost | StoreFailed | StoreCorrupt) and error.retryable


class Backoff:
    """The retry schedule of one settle or claim call, shared by all pools."""

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._delay = 0.0
        self._final_retries = _FINAL_RETRIES
        #: Whether the next claim must follow `Runner.restore_group`.
        self.is_group_lost = False

    def next_delay(self, error: Exception, *, closed: bool) -> float | None:
        """Report `error` and return the seconds to wait, or None if the consumer must stop."""
        limit = MAX_BACKOFF_S
        self.is_group_lost = is_lost(error)
        if isinstance(error, WrongVersion):  # the connection has logged it
            limit = _NO_HOST_BACKOFF_S
        elif _awaits_host(error):
            limit = _NO_HOST_BACKOFF_S
            runner = self._runner
            if (now := runner.backend.monotonic()) >= runner.report_no_host_at:
                is_server = is_postgres_url(runner.backend.path)
                runner.report_no_host_at = now + (OUTAGE_REPORT_S if is_server else MAX_BACKOFF_S)
                runner.report_error(error)
        elif not self.is_group_lost and self._runner.report_error(error):
            return None
        if closed:
            # After the last retry, the broker releases the leases when it closes.
            self._final_retries -= 1
            return MIN_BACKOFF_S if self._final_retries >= 0 else None
        self._delay = min(max(2 * self._delay, MIN_BACKOFF_S), limit)
        return self._delay


class Claimer:
    """Blocking settle and claim calls for one thread or worker process.

    Args:
        runner: The consumer's runner.
        waiter: Lets another thread cancel a blocked claim.
        is_closed: Returns whether the consumer has stopped claiming.
        close: Closes the consumer after a permanent error.
        wait: Sleeps for the given seconds, or until the consumer is closed.
        fetch: Starts a claim without waiting for it, which enables pipelining.
        shared: Combines this thread's claims with those of its pool.
        options: Extra arguments for the backend's `settle_and_claim`.
    """

    def __init__(
        self,
        runner: Runner,
        waiter: Waiter,
        *,
        is_closed: Callable[[], bool],
        close: Callable[[], object],
        wait: Callable[[float], object],
        fetch: Callable[[Settlements, int], Fetch] | None = None,
        shared: SharedClaims | None = None,
        **options: Any,  # noqa: ANN401
    ) -> None:
        self.waiter = waiter
        self._runner = runner
        self._is_closed = is_closed
        self._close = close
        self._wait = wait
        self._fetch = fetch
        self._shared = shared
        self._options: dict[str, Any] = {"waiter": waiter, **options}

    def settle_and_claim(
        self,
        settlements: Settlements,
        limit: int,
        timeout: float | None = None,
        **options: Any,  # noqa: ANN401
    ) -> Sequence[Lease]:
        """Settle and claim up to `limit` messages, retrying transient errors.

        The new leases are renewed while the calling thread is alive.
        """
        backend = self._runner.backend
        backoff: Backoff | None = None
        while True:
            try:
                if limit and not self._is_closed():
                    if backoff is not None and backoff.is_group_lost:
                        self._runner.restore_group()
                    return backend.settle_and_claim(
                        self._runner.group,
                        settlements,
                        limit,
                        timeout=timeout,
                        auto_renew=threading.current_thread().is_alive,
                        **self._options | options,
                    ).leases
                if settlements:
                    stale = backend.settle(settlements)
                    if self._is_closed():
                        self._runner.record_commit(settlements, stale)
                return ()
            except Exception as error:  # noqa: BLE001 - reported by Backoff
                backoff = backoff or Backoff(self._runner)
                delay = backoff.next_delay(error, closed=self._is_closed())
            if delay is None:
                self._close()
                return ()
            if self._is_closed():
                time.sleep(delay)
            else:
                self._wait(delay)

    def next_leases(self, buffer: PrefetchBuffer) -> Sequence[Lease]:
        """Return the messages for the next handler call, committing and claiming as necessary.

        Their start is recorded. If the result is empty, the caller should try again unless it is
        closed.
        """
        if buffer.must_commit and buffer.waiting:
            self._commit(buffer, buffer.collect(keep_waiting=True))
        lease = buffer.take()
        if lease is not None:
            return (lease,)
        if buffer.waiting:
            buffer.wait_for_permit()
            return ()
        leases = self._refill(buffer)
        for lease in leases:
            buffer.tracker.started(lease)
        return leases

    def _refill(self, buffer: PrefetchBuffer) -> Sequence[Lease]:
        alive = threading.current_thread().is_alive
        if self._fetch is not None and (count := buffer.advance(alive)):
            if count >= _PIPELINE_MIN and (plan := buffer.plan()) is not None:
                buffer.pipeline(plan, self._fetch)
            return ()
        settlements = buffer.collect_after_flush()
        if self._runner.spec.options.batch is not None:
            return self.claim_batch(settlements, self._runner.spec.options.batch)
        releases, settlements = split_releases(settlements)
        if releases:
            buffer.add(settlements)
            self._commit(buffer, releases)
            return ()
        plan = buffer.plan()
        if plan is None:
            # After a claim that had to wait, the next will probably wait too. A shared claim
            # cannot, so it would only add a request.
            has_waited, self.waiter.has_waited = self.waiter.has_waited, False
            if self._shared is not None and settlements and not has_waited:
                send = partial(self._commit, buffer)
                return self._shared.settle_and_claim(send, settlements, buffer.last_call_s)
            # Progress slots must not stay occupied during a long wait.
            timeout = 0.0 if len(settlements) > 1 else None
            return self._commit(buffer, settlements, 1, timeout)
        leases = self._commit(buffer, settlements, plan.limit, **buffer.claim_options)
        buffer.fill(plan, leases, alive)
        if self._fetch is not None and len(leases) == plan.limit >= _PIPELINE_MIN:
            buffer.pipeline(plan, self._fetch)
        return ()

    def flush(self, buffer: PrefetchBuffer) -> None:
        """Commit the buffer's outcomes and release its unstarted messages."""
        self._commit(buffer, buffer.collect_after_flush())

    def _commit(
        self,
        buffer: PrefetchBuffer,
        settlements: Settlements,
        limit: int = 0,
        timeout: float | None = 0.0,
        **options: Any,  # noqa: ANN401
    ) -> Sequence[Lease]:
        try:
            leases = self.settle_and_claim(settlements, limit, timeout, **options)
        except BaseException:
            buffer.add(settlements)  # Settling twice is harmless (guarantee P6).
            raise
        buffer.committed(settlements)
        return leases

    def claim_batch(self, settlements: Settlements, size: int) -> Sequence[Lease]:
        """Settle, then collect up to `size` messages until one has waited for `linger`."""
        backend, linger = self._runner.backend, self._runner.spec.options.linger
        claimed = self.settle_and_claim(settlements, size)
        leases = list(claimed)
        rules = LingerRules(self._runner.spec, self._runner.outcomes.policy, self._rate_delays)
        deadline, has_lingered = backend.monotonic() + linger, False
        while leases:
            suspect = next((lease for lease in claimed if lease.is_suspect), None)
            if suspect is not None:
                # It may crash the process again, which must not count against other messages.
                others: Settlements = [(each, RELEASED) for each in leases if each is not suspect]
                self.settle_and_claim(others, 0)
                return [suspect]
            if tails := key_tails(self._runner, leases):
                leases += self.settle_and_claim([], size - len(leases), 0.0, tails=tails)
            if len(leases) >= size or not linger or self._is_closed():
                break
            remaining = rules.remaining_s(leases, deadline - backend.monotonic(), backend.now_ms())
            if remaining <= 0:
                break
            if tails or rules.has_rate:
                remaining = min(remaining, _LINGER_POLL_S)
            claimed = self.settle_and_claim([], size - len(leases), remaining)
            has_lingered = True
            if rules.must_stay_apart(leases, claimed, backend.now_ms()):
                self.settle_and_claim([(each, RELEASED) for each in claimed], 0)
                break
            leases += claimed
        return self._still_deliverable(leases) if has_lingered else leases

    def _rate_delays(self) -> RateDelays:
        """Return the delays, or infinite ones if the host is unavailable."""
        spec = self._runner.spec
        try:
            return self._runner.backend.admin.rate_delays(spec.queue, spec.group)
        except Exception:  # noqa: BLE001 - the next claim reports a lasting error
            return RateDelays()

    def _still_deliverable(self, leases: Sequence[Lease]) -> Sequence[Lease]:
        """Omit the messages that were removed or have expired since their claim.

        The host dead-letters an expired message once it is released.
        """
        now_ms = self._runner.backend.now_ms()
        kept: list[Lease] = []
        releases: Settlements = []
        released_keys: set[str | None] = set()
        for lease in leases:
            expires = lease.message.expires
            follows_release = released_keys and lease.key and lease.key in released_keys
            if lease.is_held and (expires is None or expires > now_ms) and not follows_release:
                kept.append(lease)
            else:
                releases.append((lease, RELEASED))
                released_keys.add(lease.key)
        self.settle_and_claim(releases, 0)
        return kept


def key_tails(runner: Runner, leases: Sequence[Lease]) -> list[KeyTail]:
    """Return the last lease of each ordering key that may have more messages in a batch."""
    per_key = runner.spec.options.batch_per_key
    if per_key == 1 or len(leases) == runner.spec.options.batch:
        return []
    if runner.spec.limits:
        if runner.per_key_warning.acquire(blocking=False):
            logging.getLogger("embedq.workers").warning(
                "consumer %r gets one message per ordering key in each batch, because it has a "
                "rate or a limit per key; remove those limits or batch_per_key",
                runner.spec.name,
            )
        return []
    counts = Counter(lease.key for lease in leases)
    last = {lease.key: lease for lease in leases if lease.key is not None}
    return [
        (lease.seq, lease.token, per_key - counts[key])
        for key, lease in last.items()
        # A last retry has no successors, because one of them may have caused the failures.
        if counts[key] < per_key and not 1 < lease.attempt == lease.max_attempts
    ]
