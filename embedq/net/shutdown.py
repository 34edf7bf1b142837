"""The graceful shutdown of one listener.

A publisher whose puts are not confirmed cannot know what to resend. With `Site.reads_at_stop`,
the listener therefore reads what its clients have already sent before it disconnects them.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from embedq.net import sockets
from embedq.net.access import Access

if TYPE_CHECKING:
    from embedq.net.server import Connection, Site

_log = logging.getLogger("embedq.net")
#: How long clients that keep sending, and full queues, may delay the shutdown.
_MAX_DELAY_S: Final = 1.0
#: How long to wait for the puts of closed connections.
_PUT_TIMEOUT_S: Final = 1.0
#: How long to wait for more input, which a client can send only after the listener has read some.
_QUIET_S: Final = 0.1
_POLL_S: Final = 0.005


class Shutdown:
    """Closes the sockets of a listener within `grace_s` seconds, or until `grace_ended` is set."""

    def __init__(self, site: Site, grace_s: float | None, grace_ended: asyncio.Event) -> None:
        self._site = site
        self._now = asyncio.get_running_loop().time
        self._started_at = self._now()
        self._grace_s = math.inf if grace_s is None else grace_s
        self._grace_ended = grace_ended

    async def run(self, closed_producers: Iterable[Access]) -> int:
        """Return the number of connections that were aborted at the end of the grace period."""
        site = self._site
        if site.reads_at_stop:
            await self._read_waiting_input()
        else:
            await site.stop_accepting()
        await self._drain_connections()
        remaining = list(site.connections)
        for connection in remaining:
            connection.abort("drain")
        await self._wait_for_puts(closed_producers)
        if site.has_discarded_input:
            _log.warning(
                "listener %s stopped before it had read all input, so messages may be lost. Their "
                "senders got no error; stop publishers before the listener",
                site.url,
            )
        return len(remaining)

    def _is_in_grace_period(self) -> bool:
        return self._now() - self._started_at < self._grace_s and not self._grace_ended.is_set()

    def _may_delay(self) -> bool:
        return self._now() - self._started_at < _MAX_DELAY_S and self._is_in_grace_period()

    def _is_stalled(self, producer: Access) -> bool:
        """Return whether a producer's puts are blocked, and the time to wait for them is over."""
        return self._site.network.puts.is_blocked(producer) and not self._may_delay()

    async def _read_waiting_input(self) -> None:
        """Read from the connected clients and from those in the backlog, and stop accepting."""
        site = self._site
        for connection in site.connections:
            connection.broker.is_stopping = True
            connection.broker.end_subscriptions()
        if sockets.provider is None:  # otherwise the next process accepts the backlog
            await self._wait_until_quiet()
        await site.stop_accepting()
        await self._wait_until_quiet()  # includes the clients that were accepted last

    async def _wait_until_quiet(self) -> None:
        site, quiet_at = self._site, self._now()
        last_total = None
        while self._may_delay():
            total = site.bytes_in + sum(each.stream.bytes_in for each in site.connections)
            if last_total not in (None, total) or self._expects_input():
                quiet_at = self._now() + _QUIET_S
            elif self._now() >= quiet_at:
                return
            last_total = total
            await asyncio.sleep(_POLL_S)

    def _expects_input(self) -> bool:
        return self._site.has_waiting_clients or any(
            each.has_unprocessed or each.stream.is_in_handshake or each.broker.pending_puts
            for each in self._site.connections
        )

    async def _drain_connections(self) -> None:
        """Wait until all connections have closed, or the grace period has ended."""
        connections = self._site.connections
        drained: set[Connection] = set()
        has_time = True
        while connections and has_time:
            has_time = self._is_in_grace_period()
            for connection in list(connections):
                broker = connection.broker
                # Blocked puts get the whole grace period only if they were read before the stop.
                must_abort = broker.pending_puts == broker.late_puts and self._is_stalled(broker)
                if connection not in drained:
                    if self._site.reads_at_stop and connection.has_unprocessed:
                        if has_time and not must_abort and connection.stream.has_received_eof:
                            continue
                        connection.stream.has_discarded_input = True
                    drained.add(connection)
                    connection.drain()
                if must_abort:
                    connection.abort("drain")
            await asyncio.sleep(_POLL_S)

    async def _wait_for_puts(self, producers: Iterable[Access]) -> None:
        """Wait for the puts of `producers`, to which each connection is added when it closes."""
        deadline = self._now() + _PUT_TIMEOUT_S
        while self._now() < deadline:
            has_puts = any(each.pending_puts and not self._is_stalled(each) for each in producers)
            if not (has_puts or self._site.connections):
                return
            await asyncio.sleep(_POLL_S)
