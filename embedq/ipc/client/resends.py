"""Detection of resends that make no progress.

A request can itself end each connection, for example on a link that drops large messages. Its
caller would otherwise wait forever, because each reconnect restarts `host_timeout`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from embedq.errors import HostGone
from embedq.ipc.client.host_failure import waits_for_next_host
from embedq.ipc.client.pending_request import PendingRequest

#: A request fails after this many consecutive resends without progress.
MAX_RESENDS: Final = 5


class Resends:
    """Counts the resends of each request since the last progress. For the connection thread.

    Progress is a response to any resent request. Those can all be long polls, so repeated resends
    are followed by a ping, whose response shows that the host has read them.
    """

    __slots__ = ("counts", "ping")

    def __init__(self) -> None:
        #: The resends by request number. Empty once the current connection has made progress.
        self.counts: dict[int, int] = {}
        #: The number of the latest ping.
        self.ping = 0

    def begin(self, resent: Sequence[PendingRequest], *, is_new_host: bool) -> bool:
        """Count the requests of a new connection, and return whether a ping must follow them."""
        self.counts = {
            pending.n: self.counts.get(pending.n, 0) + 1
            for pending in resent
            if pending.sent and not (is_new_host and waits_for_next_host(pending.frame))
        }
        return any(count > 1 for count in self.counts.values())

    def on_response(self, n: int) -> None:
        """Record a response to request `n`."""
        if n in self.counts or n == self.ping:
            self.reset()

    def reset(self) -> None:
        """Record progress, or the orderly stop of a host."""
        self.counts = {}

    def is_exhausted(self, pending: PendingRequest) -> bool:
        """Return whether a request must not be resent again."""
        return self.counts.get(pending.n, 0) >= MAX_RESENDS


def no_progress(pending: PendingRequest) -> HostGone:
    """Return the error for a request whose resends are exhausted."""
    return HostGone(
        f"lost {MAX_RESENDS + 1} connections in a row before the host responded to {pending}",
        hint=f"{HostGone.hint}; check the network and the host's log, or send less in one call",
    )
