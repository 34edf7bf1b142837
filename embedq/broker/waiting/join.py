"""Wait until queues have no outstanding work, in the host or in a client."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from typing import Final

from embedq.broker.backend import Backend
from embedq.broker.waiting.idle import IdleState, Target
from embedq.clock import SystemClock

#: The host responds as soon as the targets are idle. This limit on one request bounds how long an
#: abandoned request stays in the host, and how much a failover extends the timeout.
REQUEST_TIMEOUT_S: Final = 2.0


def join(
    backend: Backend,
    targets: Sequence[Target] | None = None,
    timeout: float | None = None,
    *,
    retries: bool = True,
) -> IdleState:
    """Block until the targets have no running, ready, rate-limited or retrying messages.

    A group counts whether or not it has a running consumer. The following do not count: messages
    whose put delay has not elapsed and those behind them with the same ordering key, waiting
    messages of a paused queue, offset groups, missing queues or groups, and jobs in a long wait.

    Args:
        backend: The local or remote engine.
        targets: (queue, group) names. A group of None selects all groups of the queue; if there
            are none, every stored message counts. The default is all groups of all queues.
        timeout: Seconds of real time to wait; None waits indefinitely.
        retries: Whether to wait for retries and rate-limited messages that are not due yet.

    Raises:
        TimeoutError: Work remains after `timeout` seconds.
    """
    deadline = _Deadline(timeout)
    names = None if targets is None else list(targets)
    while True:
        state = backend.admin.wait_idle(names, deadline.request_timeout(), retries)
        if deadline.is_idle(state, backend):
            return state


async def ajoin(
    backend: Backend,
    targets: Sequence[Target] | None = None,
    timeout: float | None = None,
    *,
    retries: bool = True,
) -> IdleState:
    """Async variant of `join`."""
    deadline = _Deadline(timeout)
    names = None if targets is None else list(targets)
    while True:
        state: IdleState = await backend.acall(
            "wait_idle", names, deadline.request_timeout(), retries
        )
        if deadline.is_idle(state, backend):
            return state


class _Deadline:
    def __init__(self, timeout: float | None) -> None:
        self._timeout = math.inf if timeout is None else timeout
        self._at = SystemClock.monotonic() + self._timeout

    def request_timeout(self) -> float:
        return max(0.0, min(REQUEST_TIMEOUT_S, self._at - SystemClock.monotonic()))

    def is_idle(self, state: IdleState, backend: Backend) -> bool:
        for seq, task in state.waiting_runs.items():
            text = "join() ignores job %s, which has an open wait; task %s keeps it in memory"
            logging.getLogger("embedq").warning(text, backend.ids.encode(seq), task)
        if (busy := state.busy) is None or self.request_timeout():
            return busy is None
        group = "" if busy.group is None else f"group {busy.group!r} of "
        advice = "" if busy.running else f", or check that a consumer is running on {backend.path}"
        raise TimeoutError(
            f"{group}queue {busy.queue!r} still has {busy.waiting} waiting and {busy.running} "
            f"running messages after {self._timeout:g} s; increase the timeout{advice}"
        )
