"""Requests that fail if the host stops responding, although its connection stays open."""

from __future__ import annotations

from typing import Final

from embedq.clock import SystemClock
from embedq.errors import NoHost
from embedq.ipc import protocol
from embedq.ipc.client.connection import BuildRequest, Connection, result_of
from embedq.ipc.client.pending_request import PendingRequest
from embedq.support.wakeup import Wakeup

#: The time between the pings during a slow request.
_PING_INTERVAL_S: Final = 0.1
#: The longest wait for a response while the host answers pings.
_DEADLINE_S: Final = 30.0


class HostProbe:
    """Distinguishes a slow request from a frozen host, by pinging the host meanwhile."""

    def __init__(self, connection: Connection, path: str) -> None:
        self._connection = connection
        self._path = path
        #: Receives the response to the last ping or request that has timed out.
        self._late: list[PendingRequest] | None = None
        self._waited_s = 0.0

    @property
    def is_silent(self) -> bool:
        """Whether a ping or a request has timed out and is still unanswered."""
        return self._late == []

    def request(self, build: BuildRequest, timeout: float) -> protocol.Response:
        """Return the response to an idempotent request.

        Raises NoHost if a ping takes longer than `timeout`, or the request longer than 30 seconds.
        Until the host has sent that response, later calls raise at once, so that requests do not
        accumulate.
        """
        if not self.is_silent:
            deadline = SystemClock.monotonic() + _DEADLINE_S
            responses, done = self._send(build)
            while not done.wait(_PING_INTERVAL_S) and self._ping(timeout):
                if SystemClock.monotonic() >= deadline:
                    self._late, self._waited_s = responses, _DEADLINE_S
                    break
            if responses:
                return result_of(responses[0])
        raise NoHost(
            f"the host of {self._path} has not responded in {self._waited_s:g} s",
            hint="check whether its process is blocked, and try again",
        )

    def _ping(self, timeout: float) -> bool:
        responses, done = self._send(lambda n, _: protocol.ping(n))
        if not done.wait(timeout):
            self._late, self._waited_s = responses, timeout
        return bool(responses)

    def _send(self, build: BuildRequest) -> tuple[list[PendingRequest], Wakeup]:
        """Return a list that receives the response, and the signal of its arrival."""
        responses: list[PendingRequest] = []
        done = Wakeup()

        def receive(response: PendingRequest) -> None:
            responses.append(response)
            done.set()

        self._connection.send(build, receive)
        return responses, done
