"""Puts and claims that wait in the client, because enough equal ones are waiting in the host.

A call is held only behind an unanswered one that completes under the same condition: a put of as
many messages to the same bounded queue, or a `get` from the same group. Holding it therefore never
delays a call that the host could complete instead.
"""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from embedq.ipc import protocol
from embedq.ipc.client.pending_request import PendingRequest

#: No call is held while the client has fewer requests than this. Above it, this many calls for one
#: queue or group are sent at a time.
BATCH_CALLS: Final = 1_000

#: ("queue", id) for puts, and ("group", id) for claims.
_Target = tuple[str, int]


@dataclass(eq=False, slots=True)
class _Backlog:
    """The equal calls for one queue or group."""

    target: _Target
    #: The number of messages in each put, or 0 for claims.
    size: int
    #: The numbers of the calls that were sent and have no response.
    unanswered: set[int] = field(default_factory=set)
    #: The held calls by number, each with the time of its timeout.
    held: OrderedDict[int, tuple[PendingRequest, float]] = field(default_factory=OrderedDict)


class HeldCalls:
    """Decides when the calls that may wait are sent. Guarded by the connection's lock.

    The puts to one queue are always sent in order. The next batch follows only once the previous
    one is complete, because the host lets a new put take the space that a waiting one needs.

    Args:
        send: Queues a request for the host.
        monotonic: The clock of the timeouts.
    """

    __slots__ = ("_backlog_of", "_deadlines", "_monotonic", "_send", "_startable", "backlogs")

    def __init__(
        self, send: Callable[[PendingRequest], object], monotonic: Callable[[], float]
    ) -> None:
        self._send = send
        self._monotonic = monotonic
        #: Empty unless the client has, or recently had, more than `BATCH_CALLS` requests.
        self.backlogs: dict[_Target, _Backlog] = {}
        self._backlog_of: dict[int, _Backlog] = {}
        #: A heap of (time, request number). It can contain calls that are no longer held.
        self._deadlines: list[tuple[float, int]] = []
        #: The backlogs whose next batch is due.
        self._startable: set[_Backlog] = set()

    def __contains__(self, n: int) -> bool:
        backlog = self._backlog_of.get(n)
        return backlog is not None and n in backlog.held

    def add(self, pending: PendingRequest) -> None:
        """Send or hold a new request."""
        condition = _wait_condition(pending)
        for queue in _queues_of(pending.frame) if self.backlogs else ():
            earlier = self.backlogs.get(("queue", queue))
            if earlier is not None and condition != (earlier.target, earlier.size):
                # This put may complete before the held ones, but must not overtake them.
                self._release_up_to(earlier, pending.n)
                del self.backlogs[earlier.target]
        if condition is None:
            self._send(pending)
            return
        target, size = condition
        backlog = self.backlogs.get(target)
        if backlog is None:
            backlog = self.backlogs[target] = _Backlog(target, size)
        self._backlog_of[pending.n] = backlog
        if backlog.held or len(backlog.unanswered) >= BATCH_CALLS:
            self._hold(backlog, pending)
        else:
            self._send(pending)
            backlog.unanswered.add(pending.n)

    def _hold(self, backlog: _Backlog, pending: PendingRequest) -> None:
        deadline = math.inf
        if (wait_ms := getattr(pending.frame, "wait_ms", None)) is not None:
            deadline = self._monotonic() + wait_ms / 1000
            heapq.heappush(self._deadlines, (deadline, pending.n))
        backlog.held[pending.n] = (pending, deadline)

    def remove(self, n: int) -> None:
        """Forget a request that has completed or failed, whether or not it was held."""
        backlog = self._backlog_of.pop(n, None)
        if backlog is None:
            return
        backlog.held.pop(n, None)
        backlog.unanswered.discard(n)
        if backlog.unanswered:
            return
        if backlog.held:
            self._startable.add(backlog)
        elif self.backlogs.get(backlog.target) is backlog:
            del self.backlogs[backlog.target]
            if not self.backlogs:
                self._deadlines.clear()

    def release(self, n: int) -> None:
        """Send a call now if it is held, and if it is a put, the earlier puts to its queue too."""
        if n not in self:
            return
        backlog = self._backlog_of[n]
        if backlog.size:
            self._release_up_to(backlog, n)
        else:
            self._release(backlog, n)

    def clear(self) -> None:
        """Forget all calls without sending them, because the ids of their targets have changed."""
        self.backlogs.clear()
        self._backlog_of.clear()
        self._deadlines.clear()
        self._startable.clear()

    def release_due(self) -> float:
        """Send the calls whose turn or timeout has come. Return the seconds to the next timeout.

        A call that has timed out is sent without a wait, so that the host decides its result.
        """
        while self._startable:
            backlog = self._startable.pop()
            while backlog.held and len(backlog.unanswered) < BATCH_CALLS:
                self._release(backlog, next(iter(backlog.held)))
        now, deadlines = self._monotonic(), self._deadlines
        while deadlines and deadlines[0][0] <= now:
            self.release(heapq.heappop(deadlines)[1])
        return deadlines[0][0] - now if deadlines else math.inf

    def _release_up_to(self, backlog: _Backlog, last: int) -> None:
        while backlog.held and (n := next(iter(backlog.held))) <= last:
            self._release(backlog, n)

    def _release(self, backlog: _Backlog, n: int) -> None:
        pending, deadline = backlog.held[n]
        if deadline != math.inf:
            wait_ms = max(0, math.ceil((deadline - self._monotonic()) * 1000))
            pending.frame = replace(pending.frame, wait_ms=wait_ms)
        self._send(pending)  # first, so that an interruption cannot lose the call
        backlog.unanswered.add(n)
        del backlog.held[n]


def _wait_condition(pending: PendingRequest) -> tuple[_Target, int] | None:
    """Return the target and size of a call that may be held. Equal calls wait for the same."""
    frame = pending.frame
    if getattr(frame, "wait_ms", None) == 0:
        return None
    if isinstance(frame, protocol.SettleAndClaim):
        is_get = frame.most > 0 and not (frame.endings or frame.keep or frame.tails)
        return (("group", frame.group), 0) if is_get else None
    for queue in pending.into:
        if queue.policy.max_length is None:
            return None
    if isinstance(frame, protocol.Put):
        size = len(frame.bodies)
    elif isinstance(frame, protocol.PutRows):
        if any(row.dedup_key is not None or row.unique_key is not None for row in frame.rows):
            return None  # a duplicate needs no space
        size = len(frame.rows)
    else:
        return None
    return (("queue", frame.queue), size) if pending.into and size else None


def _queues_of(frame: protocol.Request) -> list[int]:
    if isinstance(frame, protocol.Put | protocol.PutRows):
        return [frame.queue]
    return [queue for queue, _ in frame.batches] if isinstance(frame, protocol.PutBatches) else []
