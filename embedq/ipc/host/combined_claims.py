"""One settlement and one claim for the concurrent requests of a consumer's threads.

A consumer that does not prefetch sends a request for each message, which settles the previous
one. While messages are ready, these requests are combined and committed like puts, without a
coroutine for each. A request that gets no message in this way, for any reason, continues as an
ordinary claim, which waits or reports the error.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from embedq.broker.claim import (
    ClaimRequest,
    abandon_claim,
    check_messages,
    deliverable_leases,
    release_in_background,
)
from embedq.broker.dispositions import UNSTARTED
from embedq.broker.engine import Engine
from embedq.broker.settle import Settlement
from embedq.broker.state import GroupState, Lease
from embedq.errors import EmbedqError
from embedq.ipc import protocol
from embedq.ipc.host.calls import Respond
from embedq.ipc.host.leases import deliver, settle_pairs, stale_positions
from embedq.ipc.host.session import Session, SessionLease
from embedq.storage.writer import Task

#: After a commit that took at least this long, the next waits for the threads that it served.
_SLOW_COMMIT_S: Final = 0.002
#: It waits for half as long as that commit took, up to this limit. The session of a client that
#: has exited ends later than that, so its last settlements are still committed.
_MAX_LINGER_S: Final = 0.004

#: Starts an ordinary claim. The list has the stale positions if the settlement is committed.
ClaimAlone = Callable[[Session, protocol.SettleAndClaim, list[int] | None], object]


class CombinedClaim:
    """Requests of one session, each for one message of the same group and with the same lease."""

    __slots__ = ("claim", "counters", "found", "group", "requests", "session")

    claim: ClaimRequest

    def __init__(self, session: Session, group: GroupState) -> None:
        self.session = session
        self.group = group
        self.requests: list[protocol.SettleAndClaim] = []
        #: The results of `Session.begin_settle`: the leases of each request, and all counters.
        self.found: list[list[SessionLease | None]] = []
        self.counters: list[int] = []

    def task(self, engine: Engine) -> Task:
        """Reserve the leases to settle, and return the task that settles and claims."""
        session, first = self.session, self.requests[0]
        pairs = []
        for request in self.requests:
            found, counters = session.begin_settle(request.endings)
            self.found.append(found)
            self.counters += counters
            pairs += settle_pairs(request.endings, found)
        limit = min(len(self.requests), engine.limits.batch_messages)
        lease_s = None if first.lease_ms is None else first.lease_ms / 1000
        self.claim = ClaimRequest(engine, self.group, pairs, limit, lease_s, session.id)
        self.claim.liveness_check = session.is_alive if first.keep else None
        return self.claim.next_task()


class ClaimCombiner:
    """Collects requests until the next commit, and responds to them after it."""

    def __init__(self, engine: Engine, respond: Respond, claim_alone: ClaimAlone) -> None:
        self._engine = engine
        self._respond = respond
        self._claim_alone = claim_alone
        self._loop = asyncio.get_running_loop()
        #: The claims for the next commit, by session, group and lease options.
        self.pending: dict[object, CombinedClaim] = {}
        #: The counters of the leases from the last commit that no request has settled yet.
        self._awaited: set[int] = set()
        self._linger_until = 0.0

    def add(self, session: Session, group: GroupState, request: protocol.SettleAndClaim) -> None:
        """Include a request in the next commit."""
        key = (session, group, request.lease_ms, request.keep)
        combined = self.pending.get(key)
        if combined is None:
            combined = self.pending[key] = CombinedClaim(session, group)
        combined.requests.append(request)
        session.committing.add(request.n)
        self._awaited.discard(request.endings[0].counter)

    def linger_s(self) -> float:
        """Return how long the pending claims should wait for more requests.

        Otherwise a consumer's threads form two sets, each of which waits for the other's commit.
        That is faster only if a commit takes less time than the handlers of one set.
        """
        return self._linger_until - self._loop.time() if self._awaited else 0.0

    def end_linger(self) -> None:
        """Let the pending claims be committed now."""
        self._linger_until = 0.0

    def note_commit(self, seconds: float) -> None:
        """Record the duration of a commit that has just ended on this thread."""
        if seconds >= _SLOW_COMMIT_S:
            self._linger_until = self._loop.time() + min(seconds / 2, _MAX_LINGER_S)

    def take(self) -> list[tuple[Task, CombinedClaim]]:
        """Return the tasks of the pending claims. Pass each claim to `committed` afterwards."""
        pending, self.pending = self.pending, {}
        self._awaited.clear()
        tasks = []
        for combined in pending.values():
            if combined.session.ended:
                continue
            try:
                tasks.append((combined.task(self._engine), combined))
            except Exception:  # noqa: BLE001  # the invalid request fails when it runs alone
                self._retry_alone(combined)
        return tasks

    def committed(self, combined: CombinedClaim, error: BaseException | None) -> None:
        """Respond to the requests, after the commit has succeeded or failed."""
        engine, claim = self._engine, combined.claim.claim
        if error is not None:
            self._abandon(combined)
            self._retry_alone(combined)
            return
        combined.claim.committed()
        combined.session.remove_leases(combined.counters)
        if claim.messages is not None or not claim.leases:
            leases, undeliverable = check_messages(engine, claim)
            if not undeliverable:
                self._finish(combined, leases)
                return
        try:  # reading large bodies and dead-lettering expired messages would block
            future = self._loop.run_in_executor(None, deliverable_leases, engine, claim)
        except RuntimeError as failure:  # no thread can be started
            future = self._loop.create_future()
            future.set_exception(failure)
        future.add_done_callback(lambda done: self._checked(combined, done))

    def _checked(self, combined: CombinedClaim, future: asyncio.Future[list[Lease]]) -> None:
        if future.exception() is None:
            self._finish(combined, future.result())
        else:
            self._abandon(combined)
            self._finish(combined, [])

    def _abandon(self, combined: CombinedClaim) -> None:
        with suppress(EmbedqError):  # a writer that has closed has released all leases
            abandon_claim(self._engine, combined.group, combined.claim.claim)

    def _retry_alone(self, combined: CombinedClaim) -> None:
        session = combined.session
        session.abort_settle(combined.counters)
        for request in combined.requests:
            session.committing.discard(request.n)
            self._claim_alone(session, request, None)

    def _finish(self, combined: CombinedClaim, leases: list[Lease]) -> None:
        engine, session = self._engine, combined.session
        for index, request in enumerate(combined.requests):
            n, stale = request.n, stale_positions(combined.found[index], combined.claim.stale)
            session.committing.discard(n)
            session.cache_result(n, stale)
            wire_leases, size, undelivered = deliver(
                engine, session, leases[index : index + 1], request
            )
            if wire_leases:
                session.waiters.pop(n, None)
                self._awaited.add(wire_leases[0].counter)
                self._respond(session, protocol.SettleAndClaimResult(n, wire_leases, stale), size)
                continue
            if undelivered:
                with suppress(EmbedqError):
                    release_in_background(
                        engine, Settlement(engine, [(undelivered[0], UNSTARTED)])
                    )
            self._claim_alone(session, request, stale)
