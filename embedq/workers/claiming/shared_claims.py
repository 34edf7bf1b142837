"""One request that settles and claims for all threads of a pool that are between messages.

Each thread brings one outcome, and leaves with at most one message. A message is claimed only in
the commit of an outcome, so a pool never has more uncommitted messages than threads, and a kill
repeats only those whose handler, claim or ack was in progress.

Any of the threads can take a message or send the next request. One whose handler is fast therefore
runs several messages in a row, which saves the switches between threads.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Sequence
from time import perf_counter
from typing import TYPE_CHECKING

from embedq.broker.dispositions import UNSTARTED
from embedq.support.locks import new_lock
from embedq.support.wakeup import Wakeup

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.broker.state import Lease
    from embedq.workers.calling.invocation import Settlements

    #: Settles, and claims up to a number of messages without waiting.
    Send = Callable[[Settlements, int], Sequence[Lease]]


class _Call:
    """One thread's state, from which it can continue after an exception."""

    __slots__ = ("batch", "claimed", "handler_s", "leases", "outcomes", "send")

    def __init__(self, send: Send, settlements: Settlements, handler_s: float) -> None:
        self.send = send
        self.handler_s = handler_s
        #: The thread's own outcome, until it is added to those of the pool.
        self.outcomes = [settlements]
        #: The outcomes that this thread is sending, and the messages of the response.
        self.batch: list[Settlements] = []
        self.claimed: Sequence[Lease] | None = None
        self.leases: Sequence[Lease] | None = None


class SharedClaims:
    """Combines the claims of one pool's threads. Such a claim never waits for a message.

    The outcomes, the request in flight and the results together have one item for each thread.
    The statements that move an item contain no call, so that an exception cannot separate them.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._lock = new_lock()
        self._outcomes: list[Settlements] = []
        #: For each committed outcome, a message or nothing.
        self._results: deque[Sequence[Lease]] = deque()
        self._request_s = 0.0
        self._is_sending = self._is_waking = False
        self._wakeup = Wakeup()

    def settle_and_claim(
        self, send: Send, settlements: Settlements, handler_s: float
    ) -> Sequence[Lease]:
        """Submit the outcome of a call that took `handler_s`, and return a ready message.

        A thread that is interrupted still completes its part, and then releases its message.
        """
        call = _Call(send, settlements, handler_s)
        try:
            leases = self._run(call)
            for lease in leases:
                self._backend.auto_renew(lease, threading.current_thread().is_alive)
        except BaseException:
            send([(lease, UNSTARTED) for lease in self._run(call)], 0)
            raise
        return leases

    def _run(self, call: _Call) -> Sequence[Lease]:
        try:
            while call.leases is None:
                if call.batch:
                    self._send(call)
                elif not self._take_work(call):
                    self._wakeup.wait(math.inf)
                    self._is_waking = False
        except BaseException:
            with self._lock:
                if call.batch and call.claimed is None:
                    self._outcomes += call.batch
                    call.batch, self._is_sending = [], False
            self._wakeup.set()
            raise
        return call.leases

    def _take_work(self, call: _Call) -> bool:
        """Take a result or the outcomes to send. Return False if there is neither."""
        with self._lock:
            self._outcomes += call.outcomes
            call.outcomes, results = [], self._results
            can_send = bool(self._outcomes) and not self._is_sending
            # Handlers that end soon are run first, so that their outcomes share the request.
            if can_send and (not results or len(results) * call.handler_s > self._request_s / 2):
                call.batch, self._outcomes, self._is_sending = self._outcomes, [], True
            elif results:
                call.leases = results[0]
                del results[0]
            else:
                return False
            if (results or (self._outcomes and not self._is_sending)) and not self._is_waking:
                self._is_waking = True
                self._wakeup.set()
        return True

    def _send(self, call: _Call) -> None:
        size = len(call.batch)
        if call.claimed is None:
            began = perf_counter()
            call.claimed = call.send([pair for each in call.batch for pair in each], size)
            self._request_s = perf_counter() - began
        results = [call.claimed[index : index + 1] for index in range(size)]
        with self._lock:
            self._results += results
            call.batch, call.claimed, self._is_sending = [], None, False
