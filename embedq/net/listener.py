"""The handle through which other threads start, inspect and stop a listener."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final, Self

import msgspec

from embedq.errors import ListenFailed, NotRunning
from embedq.net.network import Network
from embedq.net.server import Site
from embedq.support.wakeup import wait_for_result

_BIND_TIMEOUT_S: Final = 30.0
#: Hints by errno. ListenFailed's default hint covers an address in use.
_HINTS: Final = {
    errno.ENOENT: "create the socket's directory first, or choose another path",
    errno.ENAMETOOLONG: "choose a shorter path for the socket",
    errno.EACCES: "choose another port above 1023, or a directory that this user can write to",
    errno.EADDRNOTAVAIL: "use 127.0.0.1 or another address of this machine",
    errno.EAFNOSUPPORT: "use an IPv4 address such as 127.0.0.1",
    errno.EMFILE: "close some connections or files, or start this listener before clients connect",
    socket.EAI_AGAIN: "DNS lookup failed; use an IP address of this machine",
    socket.EAI_NONAME: "check the host name, or use an IP address of this machine",
}
#: Default time that clients get to finish when a listener stops.
GRACE_S: Final = 5.0


class ListenerStats(msgspec.Struct, frozen=True):
    """Statistics since a listener started.

    Attributes:
        connections: Currently open connections.
        accepted: Connections accepted in total.
        refused: Refused connections and logins, by reason.
        closed: Closed connections, by cause.
        faults: Protocol errors, by code.
        counts: All other counters, including those of the transport.
    """

    url: str
    protocol: str
    connections: int
    accepted: int
    refused: Mapping[str, int]
    closed: Mapping[str, int]
    faults: Mapping[str, int]
    counts: Mapping[str, int]
    bytes_in: int
    bytes_out: int


class Listener:
    """Controls a `Site` from outside the listener thread."""

    def __init__(self, network: Network, site: Site) -> None:
        self._network = network
        self._site = site
        self._draining: Future[int] | None = None
        self._close_reported = False
        #: The number of connections aborted at the end of the grace period.
        self.cut = 0

    def bind(self) -> None:
        """Start listening. Raises ListenFailed or InvalidOption."""
        endpoint = self._site.endpoint
        where = endpoint.path or f"{endpoint.host}:{endpoint.port}"
        try:
            self._network.run(self._site.open(), _BIND_TIMEOUT_S)
        except TimeoutError as error:
            raise ListenFailed(
                f"{self._site.protocol}: binding {where} timed out after {_BIND_TIMEOUT_S:g} s",
                hint="check the load of this process and DNS resolution, then retry",
            ) from error
        except OSError as error:
            raise ListenFailed(
                f"{self._site.protocol}: cannot listen on {where}: {error.strerror or error}",
                hint=_HINTS.get(error.errno or 0),
            ) from error
        self._emit("listening")

    def _emit(self, event: str, **fields: Any) -> None:  # noqa: ANN401
        site = self._site
        self._network.backend.events.emit(
            event, listener=site.url, protocol=site.protocol, **fields
        )

    @property
    def address(self) -> tuple[str, int] | str:
        """Host and port, or the path of the Unix socket."""
        return self._site.address

    @property
    def url(self) -> str:
        """The listener URL, with the actual port if port 0 was requested."""
        return self._site.url

    @property
    def protocol(self) -> str:
        """The protocol name."""
        return self._site.protocol

    @property
    def stats(self) -> ListenerStats:
        """Current statistics. They are read without a lock, so they may be inconsistent."""
        site = self._site
        counts = site.counts.copy()

        def by_reason(category: str) -> dict[str, int]:
            return {reason: n for (kind, reason), n in counts.items() if kind == category}

        own = ("accepted", "refused", "closed", "fault")
        rest = {f"{k} {w}".rstrip(): n for (k, w), n in counts.items() if k not in own}
        open_now = list(site.connections)
        return ListenerStats(
            url=site.url,
            protocol=site.protocol,
            connections=len(open_now),
            accepted=counts["accepted", ""],
            refused=by_reason("refused"),
            closed=by_reason("closed"),
            faults=by_reason("fault"),
            counts=rest,
            bytes_in=site.bytes_in + sum(each.stream.bytes_in for each in open_now),
            bytes_out=site.bytes_out + sum(each.stream.bytes_out for each in open_now),
        )

    def reload(self) -> None:
        """Reload the TLS certificates for new connections.

        Raises InvalidOption and keeps the current certificates if the new ones are unusable.
        """
        self._site.load_certificates()

    def check_timeouts(self) -> None:
        """Run due timers and enforce timeouts now, for example after advancing a test clock."""

        async def check_timeouts() -> None:
            self._network.timers.run_due()
            self._site.check_timeouts()

        self._network.run(check_timeouts())

    def begin_drain(self, grace: float = GRACE_S) -> None:
        """Stop accepting and start closing connections, without waiting."""
        if self._draining is None:
            drain = self._site.drain(grace)
            self._draining = asyncio.run_coroutine_threadsafe(drain, self._network.loop)

    def end_grace_period(self) -> None:
        """Make the drain abort the remaining connections now. Thread-safe."""
        with suppress(RuntimeError):  # the loop is closed, so the drain is over
            self._network.post(self._site.end_grace_period)

    def close(self, grace: float = GRACE_S) -> None:
        """Stop accepting, wait up to `grace` seconds for clients, then abort the rest.

        Idempotent. Do not call it on the listener thread.
        """
        if not self._network.is_alive():
            return
        self.begin_drain(grace)
        if self._draining is not None:
            self.cut = wait_for_result(self._draining)
            if not self._close_reported:
                self._close_reported = True
                self._emit("listener_closed", cut=self.cut)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<Listener {self.url}>"


def not_listening(url: str) -> NotRunning:
    """Return the error for using a listener before its broker has started."""
    hint = "start the broker first, and stop any host of another release"
    return NotRunning(f"listener {url} is not running", hint=hint)
