"""The graceful shutdown of one listener.

A publisher cannot always know which messages to send again, so every connection is read until its
input ends, it is quiet, or the grace period is over. Only puts keep a connection from being quiet.
"""

from __future__ import annotations

import asyncio
import logging
import math
import socket
from collections import defaultdict
from collections.abc import Collection, Iterable
from itertools import islice
from typing import Final, Protocol

from embedq.net.acceptor import Acceptor
from embedq.net.access import Access
from embedq.net.auth import Identity
from embedq.net.network import Network
from embedq.net.stream import Stream

_log = logging.getLogger("embedq.net")
#: How long a connection may store no put. It exceeds the 0.2 s of a TCP retransmission on Linux.
_QUIET_S: Final = 0.25
#: How long a client may read none of its output, and a paused session may make no progress.
_STALL_S: Final = 1.0
#: How long to wait after the grace period for the puts that are being committed.
_COMMIT_TIMEOUT_S: Final = 1.0
_POLL_S: Final = 0.005
#: The key with which the shutdown pauses reading.
_PAUSE: Final = "shutdown"


class DrainableConnection(Protocol):
    """The part of a `Connection` that a shutdown uses."""

    stream: Stream
    broker: Access
    identity: Identity | None
    #: The number of complete frames.
    frames: int

    @property
    def is_closing(self) -> bool:
        """Whether input is no longer passed to the session."""

    @property
    def is_suspended(self) -> bool:
        """Whether a received request waits for an operation."""

    @property
    def has_partial_frame(self) -> bool:
        """Whether a frame or the TLS handshake is incomplete."""

    @property
    def partial_frame_bytes(self) -> int:
        """A lower bound on the received bytes of an incomplete frame."""

    def reset_if_killed(self, *, on: bool) -> None:
        """Make the kernel reset the connection instead of closing it gracefully."""

    def drain(self) -> None:
        """Start closing because the listener is stopping."""

    def abort(self, cause: str) -> None:
        """Close immediately and discard unsent data."""


class _Progress:
    """Records when a sampled value last changed."""

    def __init__(self, value: object = None, changed_at: float = -math.inf) -> None:
        self._value = value
        self._changed_at = changed_at

    def age(self, value: object, now: float, *, is_busy: bool = False) -> float:
        """Return the seconds since `value` last changed or `is_busy` was last true."""
        if is_busy or value != self._value:
            self._value, self._changed_at = value, now
        return now - self._changed_at


class _Client:
    """Decides when to stop reading from one connection, and closes it.

    `now` is the time of the event loop. `broker_now` is the same moment on the broker's clock,
    which the stream uses.
    """

    def __init__(self, connection: DrainableConnection, now: float, broker_now: float) -> None:
        self.connection = connection
        stream = self._stream = connection.stream
        idle_s = 0.0 if stream.has_unread else broker_now - stream.last_read_at
        self._input = _Progress(stream.bytes_in, now - idle_s)
        self._activity = _Progress(self._activity_state(), now - idle_s)
        self._output = _Progress()
        self._session = _Progress()
        # Once the connection is quiet: the end of the input that had arrived, and the number of
        # complete frames in that input.
        self._last_byte: int | None = None
        self._last_frame: int | None = None
        self._is_drained = False
        self.is_aborted = self.is_interrupted = False
        #: The puts that were given up and that `Site` does not retry.
        self.unstored = 0
        stream.resets_if_unread = not connection.is_closing

    def _activity_state(self) -> tuple[int, bool]:
        """Return what changes with each put, and with the login that precedes the first one."""
        return self.connection.broker.completed_puts, self.connection.identity is None

    def _is_active(self, now: float) -> bool:
        """Return whether the client has published too recently to be quiet."""
        is_storing = self.connection.broker.is_storing
        idle_s = self._activity.age(self._activity_state(), now, is_busy=is_storing)
        return is_storing or idle_s <= _QUIET_S

    def check(self, now: float) -> None:
        """Close the connection if there is no reason to keep it."""
        broker, stream = self.connection.broker, self._stream
        is_active = self._is_active(now)
        # The kernel takes more output only in large steps, so TCP acknowledgements count too.
        sent = stream.bytes_out - stream.unsent, stream.last_write_at
        if self._output.age(sent, now, is_busy=not stream.unsent) > _STALL_S:
            self.abort()
        elif is_active:
            self._last_byte = self._last_frame = None
            stream.resume_reading(_PAUSE)
            if self.connection.is_closing:
                self.drain()
        elif broker.pending_puts:  # their queue is full
            self.abort()
        elif self.connection.is_closing or self._is_stuck(now) or not self._expects_put(now):
            self.drain(is_quiet=True)

    def _is_stuck(self, now: float) -> bool:
        """Return whether the session has long paused reading without waiting for an operation.

        It then waits for something that the shutdown prevents, such as the reply to an RPC call.
        """
        connection, stream = self.connection, self._stream
        is_waiting = (
            connection.broker.pending > 0
            or connection.is_suspended
            or stream.is_paused_for("login")
        )
        is_busy = is_waiting or not stream.is_paused_for("session")
        state = stream.bytes_in, stream.bytes_out, self._activity_state()
        return self._session.age(state, now, is_busy=is_busy) > _STALL_S

    def _expects_put(self, now: float) -> bool:
        """Return whether the input that had arrived when the client became quiet may hold a put.

        Later input is ignored, so that polls, pings and acks cannot prolong the shutdown.
        """
        connection, stream = self.connection, self._stream
        stream.resume_reading(_PAUSE)
        is_sending = self._input.age(stream.bytes_in, now) <= _QUIET_S
        unread = stream.unread_bytes
        if self._last_byte is None:
            self._last_byte = stream.bytes_in + unread
        if unread and stream.bytes_in < self._last_byte:
            return True
        if self._last_frame is None:
            self._last_frame = connection.frames
        is_in_last_frame = connection.has_partial_frame and connection.frames == self._last_frame
        if is_in_last_frame and (is_sending or unread):
            return True
        if stream.is_paused or connection.is_suspended:  # the session has requests to process
            stream.pause_reading(_PAUSE)
            return True
        return False

    def drain(self, *, is_quiet: bool = False) -> None:
        """Stop processing input, and close once the pending operations are answered."""
        if self._is_drained:
            return
        self._is_drained = True
        self._give_up_input(is_quiet=is_quiet)
        self.connection.drain()

    def interrupt(self, now: float) -> None:
        """Drain the client, because the grace period is over."""
        connection, broker = self.connection, self.connection.broker
        if (
            broker.has_put
            and broker.retries_puts
            and not self._is_drained
            and self._is_active(now)
        ):
            # After a graceful close, its next write would succeed and be lost without an error.
            connection.reset_if_killed(on=True)
            self.is_interrupted = True
        self.drain()

    @property
    def has_lost_input(self) -> bool:
        """Whether it was reset with input unread, or before it had finished sending."""
        # Pending puts have a warning of their own.
        was_sending = self.is_interrupted and not self.connection.broker.pending_puts
        return was_sending or self._stream.must_reset

    def abort(self) -> None:
        """Close immediately."""
        if self.is_aborted:
            return
        self.is_aborted = True
        connection, broker = self.connection, self.connection.broker
        self._give_up_input(is_quiet=False)
        if broker.pending_puts:
            connection.reset_if_killed(on=True)
            self.unstored = 0 if broker.retries_puts else broker.pending_puts
        connection.abort("drain")

    def _give_up_input(self, *, is_quiet: bool) -> None:
        """Record the unprocessed input, which is no loss if the client does not publish."""
        connection, broker, stream = self.connection, self.connection.broker, self._stream
        stream.resume_reading(_PAUSE)
        is_cut_off = connection.has_partial_frame and connection.frames == self._last_frame
        only_polls = is_quiet and connection.frames > 0 and not is_cut_off
        if not broker.has_put and (broker.has_consumed or only_polls):
            stream.resets_if_unread = False
        has_requests = connection.is_suspended or stream.is_paused_for("session")
        if (has_requests or connection.has_partial_frame) and not connection.is_closing:
            stream.discard_input(connection.partial_frame_bytes)


class Shutdown:
    """Closes the sockets of a listener within `grace_s` seconds, or until `grace_ended` is set.

    `connections` is a live view of the open connections. `closed_producers` are the closed
    connections whose puts are still retried.
    """

    def __init__(
        self,
        network: Network,
        acceptor: Acceptor,
        connections: Collection[DrainableConnection],
        closed_producers: Iterable[Access],
        *,
        grace_s: float | None,
        grace_ended: asyncio.Event,
    ) -> None:
        self._network = network
        self._acceptor = acceptor
        self._connections = connections
        self._now = asyncio.get_running_loop().time
        self._deadline = self._now() + (math.inf if grace_s is None else grace_s)
        self._grace_ended = grace_ended
        self._closed_producers = closed_producers
        self._closed_progress: dict[Access, _Progress] = defaultdict(_Progress)
        self._clients: dict[DrainableConnection, _Client] = {}

    async def run(self) -> int:
        """Return the number of connections that were aborted or reset while they published."""
        for client in self._open_clients():
            client.connection.broker.stop_deliveries()
        has_refused = await self._accept_waiting_clients()
        while self._is_in_grace_period():
            self._check_clients()
            if not (self._connections or self._stores_for_closed_producers()):
                break
            await asyncio.sleep(_POLL_S)
        await self._close_remaining()
        self._log_losses(has_refused=has_refused)
        return sum(each.is_aborted or each.is_interrupted for each in self._clients.values())

    def _is_in_grace_period(self) -> bool:
        return self._now() < self._deadline and not self._grace_ended.is_set()

    def _open_clients(self) -> list[_Client]:
        """Return the open connections, and start to track the new ones."""
        for connection in self._connections:
            if connection not in self._clients:
                self._clients[connection] = _Client(
                    connection, self._now(), self._network.monotonic()
                )
        return [self._clients[each] for each in self._connections]

    def _check_clients(self) -> None:
        for client in self._open_clients():
            client.check(self._now())
            if self._network.discards_puts:
                client.drain()

    async def _accept_waiting_clients(self) -> bool:
        """Accept the backlog and close the listening sockets. Return whether clients remained."""
        await self._acceptor.stop()
        accepted: list[socket.socket] = []
        while self._is_in_grace_period() and not self._network.discards_puts:
            if self._accept(accepted) or not (accepted or self._connections):
                break
            await asyncio.gather(*map(self._acceptor.serve, accepted))
            accepted.clear()
            self._check_clients()  # closing connections makes room for the other clients
            await asyncio.sleep(_POLL_S)
        has_refused = self._acceptor.close()
        await asyncio.gather(*map(self._acceptor.serve, accepted))
        return has_refused

    def _accept(self, accepted: list[socket.socket]) -> bool:
        """Append the waiting clients. Return False if there are too many open sockets for all."""
        room = max(0, self._network.free_sockets)
        try:
            for client in islice(self._acceptor.accept_backlog(), room):
                accepted.append(client)  # noqa: PERF402  # an error must not lose the others
        except OSError:
            return False
        return len(accepted) < room

    def _stores_for_closed_producers(self) -> bool:
        """Return whether puts of closed connections are still being stored."""
        now = self._now()
        return any(
            each.is_storing
            or self._closed_progress[each].age(each.completed_puts, now) <= _QUIET_S
            for each in self._closed_producers
            if each.pending_puts
        )

    async def _close_remaining(self) -> None:
        """Answer the puts that are being committed, and then abort the open connections."""
        deadline = self._now() + _COMMIT_TIMEOUT_S
        for client in self._open_clients():
            client.interrupt(self._now())
        while self._has_commits() and self._now() < deadline:  # noqa: ASYNC110  # many sources
            await asyncio.sleep(_POLL_S)
        if self._connections:
            await asyncio.sleep(_POLL_S)  # lets the drained connections close
        while remaining := self._open_clients():
            for client in remaining:
                client.abort()
            await asyncio.sleep(0)

    def _has_commits(self) -> bool:
        producers = [*self._closed_producers, *(each.broker for each in self._connections)]
        is_blocked = self._network.puts.is_blocked
        return any(
            each.is_storing and not is_blocked(each) for each in producers if each.pending_puts
        )

    def _log_losses(self, *, has_refused: bool) -> None:
        clients = self._clients.values()
        streams = [each.connection.stream for each in clients if each.has_lost_input]
        if (streams or has_refused) and not self._network.discards_puts:
            _log.warning(
                "listener %s stopped before it had read all input, so messages may be lost. It "
                "reset %d connection(s) with at least %d unread byte(s)%s; stop publishers "
                "before the listener, keep room in their queues, or raise the grace period",
                self._acceptor.url,
                len(streams),
                sum(each.discarded_bytes for each in streams),
                ", and those that it had not accepted" if has_refused else "",
            )
        unstored = sum(each.unstored for each in clients)
        if unstored := unstored + sum(each.pending_puts for each in self._closed_producers):
            _log.warning(
                "listener %s stopped before it had stored %d received message(s), which may be "
                "lost. Check whether they must be sent again",
                self._acceptor.url,
                unstored,
            )
