"""Requests that fail if the host stops responding, although its connection stays open."""

from __future__ import annotations

from typing import Final

import msgspec

from embedq.errors import NoHost
from embedq.ipc import protocol
from embedq.ipc.client.connection import BuildRequest, Connection, PendingRequest, result_of
from embedq.support.wakeup import Wakeup

#: The time between the pings during a slow request.
_PING_INTERVAL_S: Final = 0.1
_NO_ARGUMENTS: Final = msgspec.Raw(msgspec.msgpack.encode([]))


class HostProbe:
    """Distinguishes a slow request from a frozen host, by pinging the host meanwhile."""

    def __init__(self, connection: Connection, path: str) -> None:
        self._connection = connection
        self._path = path
        #: Receives the response to the last ping that has timed out.
        self._late: list[PendingRequest] | None = None

    @property
    def is_silent(self) -> bool:
        """Whether a ping has timed out and is still unanswered."""
        return self._late == []

    def request(self, build: BuildRequest, timeout: float) -> protocol.Response:
        """Return the response to an idempotent request, however long it takes.

        Raises NoHost if a ping takes longer than `timeout`. Until the host has answered that ping,
        later calls raise at once, so that requests do not accumulate.
        """
        if not self.is_silent:
            done = Wakeup()
            pending = self._connection.send(build, lambda _: done.set())
            while not (is_done := done.wait(_PING_INTERVAL_S)) and self._ping(timeout):
                pass
            if is_done or done.wait(0):
                return result_of(pending)
        raise NoHost(
            f"the host of {self._path} has not responded in {timeout:g} s",
            hint="check whether its process is blocked, and try again",
        )

    def _ping(self, timeout: float) -> bool:
        responses: list[PendingRequest] = []
        answered = Wakeup()

        def receive(response: PendingRequest) -> None:
            responses.append(response)
            answered.set()

        # Every release refuses an unknown method at once, without waiting for one of its threads.
        self._connection.send(lambda n, _: protocol.Call(n, "ping", _NO_ARGUMENTS), receive)
        if not answered.wait(timeout):
            self._late = responses
        return bool(responses)
