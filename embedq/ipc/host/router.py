"""One socket of a host with its monitor: what comes in through it, who comes and goes.

Knows: ZeroMQ's edge-triggered descriptors and its monitor, that answers leave by the same door.
Does not know: frames, sessions, when anything is read.

Clients of all doors are told apart by their addresses: the door's mark, then what ZeroMQ says.
"""

from __future__ import annotations

import asyncio
import logging
import os
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import zmq

from embedq.errors import EmbedqError
from embedq.ipc import keys
from embedq.ipc.keys import HostKeys, KeyPair

if TYPE_CHECKING:
    from embedq.broker.desk import Desk


#: Messages from this size on are lent to ZeroMQ, not copied: to get one back takes 0.3 ms.
_ZERO_COPY_BYTES: Final = 1 << 20
#: Milliseconds that a closing host spends on its last words.
_LINGER_MS: Final = 200
#: What a monitor sends first: the event, and here a descriptor or what went wrong.
_EVENT: Final = struct.Struct("=HI")
_HANDSHAKE_FAILED: Final = (
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)
LOCAL: Final = b"l"
REMOTE: Final = b"r"
#: Messages in the queues of one connection, beyond what waits in its session.
_HIGH_WATER_MARK: Final = 16
#: The host itself asks rarely: clients do (line.py), and this is for programs that do not.
_HEARTBEAT_MS: Final = 15_000
_HEARTBEAT_TIMEOUT_MS: Final = 3_000
#: A program that connects and says nothing has that long.
_HANDSHAKE_MS: Final = 5_000
_ZAP_ENDPOINT: Final = "inproc://zeromq.zap.01"
Context = zmq.Context[zmq.Socket[bytes]]
_log = logging.getLogger("embedq.ipc")
#: What the host's socket calls itself in its questions.
DOMAIN: Final = b"embedq"
#: Status codes of ZAP.
ALLOWED: Final = b"200"
REFUSED: Final = b"400"
INTERNAL_ERROR: Final = b"500"
_ZAP_VERSION: Final = b"1.0"
_ZAP_FIELDS: Final = 7  # version, request, domain, address, identity, mechanism, key
#: Seconds between two events about refusals: a program that tries for ever must not fill a log.
_REPORT_INTERVAL_S: Final = 1.0
OnRefused = Callable[[str, str, int], object]
#: Seconds between two attempts to bind an address that somebody has.
_BIND_RETRY_S: Final = 1.0


class MonitorEvent(NamedTuple):
    """What a monitor tells. `what`: "listening", "accepted", "closed" or "failed"."""

    kind: str
    fd: int


class RouterSocket:
    """A bound socket. `mark`: one byte that no other door of the host has."""

    def __init__(
        self, prefix: bytes, socket: zmq.Socket[bytes], monitor: zmq.Socket[bytes]
    ) -> None:
        self.prefix = prefix
        self._socket: Any = socket
        self._monitor = monitor
        self._read_scheduled = False
        self._read: Callable[[RouterSocket], object] = lambda _: None

    def open(
        self,
        endpoint: str,
        read: Callable[[RouterSocket], object],
        read_monitor: Callable[[RouterSocket], object],
    ) -> None:
        """Bind, and call `read` and `read_monitor` when there is something. Raises ZMQError."""
        self._socket.bind(endpoint)
        self._read = read
        loop = asyncio.get_running_loop()
        loop.add_reader(self._monitor.fileno(), read_monitor, self)
        loop.add_reader(self._socket.fileno(), self.read)
        loop.call_soon(self.read)

    def unbind(self, endpoint: str) -> None:
        """Listen at an address no more; its file stays, as do connections that are there."""
        with suppress(zmq.ZMQError):
            self._socket.unbind(endpoint)
        self._recheck()

    def rebind(self, endpoint: str) -> None:
        """Listen at the same address anew: its file was removed. Raises OSError."""
        self.unbind(endpoint)
        try:
            self._socket.bind(endpoint)
        except zmq.ZMQError as error:
            raise OSError(error.errno, str(error)) from error
        finally:
            self._recheck()

    @property
    def endpoint(self) -> str:
        """Where it listens: the port is the true one."""
        return str(self._socket.getsockopt(zmq.LAST_ENDPOINT).rstrip(b"\0").decode())

    def read(self) -> None:
        """Let what has come be read."""
        self._read_scheduled = False
        self._read(self)

    def schedule_read(self) -> None:
        """The descriptor tells of changes only: whoever sees something unread must say so."""
        if not self._read_scheduled:
            self._read_scheduled = True
            asyncio.get_running_loop().call_soon(self.read)

    def monitor_events(self) -> Iterator[MonitorEvent]:
        """Take what the monitor tells."""
        while _events(self._monitor) & zmq.POLLIN:
            event, value = _EVENT.unpack(self._monitor.recv_multipart(zmq.NOBLOCK)[0])
            yield MonitorEvent(_event_kind(event), value)

    def receive(self) -> tuple[bytes, list[Any]] | None:
        """Take a message: the address of its sender, and its parts; None: there is none."""
        if not _events(self._socket) & zmq.POLLIN:
            return None
        address, *parts = self._socket.recv_multipart(zmq.NOBLOCK, copy=False)
        return self.prefix + address.bytes, parts

    def send(self, address: bytes, data: bytes) -> bool:
        """Send one message; False: the client does not take it now."""
        if self._socket.closed:
            return True
        copy = len(data) < _ZERO_COPY_BYTES
        try:
            self._socket.send_multipart((address[1:], data), zmq.NOBLOCK, copy=copy)
        except zmq.Again:
            return False
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:
                raise
            # It is gone; the monitor tells, too. When it is back, it asks again.
        finally:
            self._recheck()
        return True

    def _recheck(self) -> None:
        """Whatever uses the socket takes its signal: also what it refuses to do."""
        if _events(self._socket) & zmq.POLLIN:
            self.schedule_read()

    def close(self) -> None:
        """Listen no more. What was sent last still goes out, in a moment."""
        loop = asyncio.get_running_loop()
        if not self._socket.closed:
            loop.remove_reader(self._monitor.fileno())
            loop.remove_reader(self._socket.fileno())
            self._socket.disable_monitor()
            self._monitor.close(linger=0)
            self._socket.close(linger=_LINGER_MS)


def _events(socket: zmq.Socket[Any]) -> int:
    """Return what a socket is ready for; asking also rearms its descriptor."""
    return int(socket.getsockopt(zmq.EVENTS))


def source_fd(part: Any) -> int:  # noqa: ANN401  # a frame of ZeroMQ
    """Return the descriptor of the connection that a part of a message came over."""
    return int(part.get(zmq.SRCFD))


def key_name(part: Any) -> str:  # noqa: ANN401  # as above
    """Return the name of the key that the sender of a part has shown, "" for none."""
    try:
        return str(part.get("User-Id"))
    except zmq.ZMQError:
        return ""


def _event_kind(event: int) -> str:
    if event == zmq.EVENT_LISTENING:
        return "listening"
    if event == zmq.EVENT_ACCEPTED:
        return "accepted"
    return "failed" if event & _HANDSHAKE_FAILED else "closed"


def local_router(context: Context, max_bytes: int) -> RouterSocket:
    """Return a socket for the other processes of this machine and user, not yet bound.

    `most_bytes`: of one message; a client that sends more loses its connection.
    """
    socket = _create_socket(context, max_bytes)
    with suppress(zmq.ZMQError):  # only on Linux: elsewhere the folder's mode says it
        socket.setsockopt(zmq.IPC_FILTER_UID, os.getuid())
    events = zmq.EVENT_LISTENING | zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED
    return RouterSocket(LOCAL, socket, socket.get_monitor_socket(events))


def _curve_router(context: Context, max_bytes: int, pair: KeyPair, endpoint: str) -> RouterSocket:
    """Return a socket for clients on other machines that have a key. `asked` must be open."""
    socket = _create_socket(context, max_bytes)
    socket.setsockopt(zmq.CURVE_SERVER, 1)
    socket.setsockopt(zmq.CURVE_PUBLICKEY, pair.public)
    socket.setsockopt(zmq.CURVE_SECRETKEY, pair.secret)
    socket.setsockopt(zmq.ZAP_DOMAIN, DOMAIN)
    socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)  # nobody is let in while nobody is asked
    socket.setsockopt(zmq.HANDSHAKE_IVL, _HANDSHAKE_MS)
    socket.setsockopt(zmq.IPV6, int("[" in endpoint))
    events = zmq.EVENT_LISTENING | zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED
    events |= zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    return RouterSocket(REMOTE, socket, socket.get_monitor_socket(events))


def _zap_socket(context: Context) -> zmq.Socket[bytes]:
    """Return the socket over which ZeroMQ asks who may come in, bound."""
    socket = context.socket(zmq.ROUTER)
    socket.setsockopt(zmq.LINGER, 0)
    socket.bind(_ZAP_ENDPOINT)
    return socket


def _create_socket(context: Context, max_bytes: int) -> zmq.Socket[bytes]:
    socket = context.socket(zmq.ROUTER)
    options: tuple[tuple[int, int], ...] = (
        (zmq.LINGER, 0),
        (zmq.ROUTER_HANDOVER, 1),  # the same address again is the same client, back
        (zmq.ROUTER_MANDATORY, 1),  # says when a client does not read, and loses nothing
        (zmq.MAXMSGSIZE, max_bytes),
        (zmq.SNDHWM, _HIGH_WATER_MARK),
        (zmq.RCVHWM, _HIGH_WATER_MARK),
        (zmq.IMMEDIATE, 1),
        (zmq.HEARTBEAT_IVL, _HEARTBEAT_MS),
        (zmq.HEARTBEAT_TIMEOUT, _HEARTBEAT_TIMEOUT_MS),
    )
    for option, value in options:
        socket.setsockopt(option, value)
    return socket


class ZapAuthenticator:
    """Answers who may come in, and counts who may not.

    `tell(address, why, count)`: connections were refused; `address` and `why` are the last one's.
    """

    def __init__(
        self, clients: Path, on_refused: OnRefused, monotonic: Callable[[], float]
    ) -> None:
        self._clients = clients
        self._on_refused = on_refused
        self._monotonic = monotonic
        self._next_report_at = 0.0
        self._unreported = 0
        self.refused = 0

    def reply(self, parts: Sequence[bytes]) -> list[bytes]:
        """Return the answer to one question, its envelope included."""
        empty = list(parts).index(b"")
        envelope, body = list(parts[: empty + 1]), list(parts[empty + 1 :])
        request = body[1] if len(body) > 1 else b""
        status, name = self._authenticate(body)
        text = b"" if status == ALLOWED else b"not allowed"
        return [*envelope, _ZAP_VERSION, request, status, text, name.encode(), b""]

    def _authenticate(self, body: Sequence[bytes]) -> tuple[bytes, str]:
        if (
            len(body) != _ZAP_FIELDS
            or body[0] != _ZAP_VERSION
            or body[2] != DOMAIN
            or body[5] != b"CURVE"
        ):
            self.refuse("", "it did not come with a key")
            return REFUSED, ""
        address, key = body[3].decode("ascii", "replace"), body[6]
        try:
            name = keys.allowed(self._clients).get(key)
        except (EmbedqError, OSError) as error:
            if self._monotonic() >= self._next_report_at:  # as often as that is told
                _log.error("nobody can connect: %s", error)
            self.refuse(address, f"the allowed keys cannot be read: {error}")
            return INTERNAL_ERROR, ""
        if name is None:
            self.refuse(address, f"the key {key.hex()} is not in {self._clients}")
            return REFUSED, ""
        return ALLOWED, name

    def refuse(self, address: str, reason: str) -> None:
        """Count somebody who is not let in, and tell, not too often."""
        self.refused += 1
        self._unreported += 1
        now = self._monotonic()
        if now < self._next_report_at:
            return
        self._next_report_at = now + _REPORT_INTERVAL_S
        count, self._unreported = self._unreported, 0
        self._on_refused(address, reason, count)


class TcpConfig(NamedTuple):
    """Where a host serves other machines, and with which keys."""

    endpoint: str
    keys: HostKeys


class TcpEndpoint:
    """Serves other machines as soon as the address can be bound. Belongs to the server's loop."""

    def __init__(self, context: Context, max_bytes: int, config: TcpConfig, engine: Desk) -> None:
        self._config = config
        self._engine = engine
        self._retry: asyncio.TimerHandle | None = None
        self._last_error = ""
        #: The true port, once it listens.
        self.port: int | None = None
        self.authenticator = ZapAuthenticator(
            config.keys.clients, self._on_refused, engine.monotonic
        )
        self.router = _curve_router(context, max_bytes, config.keys.pair, config.endpoint)
        self._zap = _zap_socket(context)

    def open(
        self,
        read: Callable[[RouterSocket], object],
        read_monitor: Callable[[RouterSocket], object],
    ) -> None:
        """Listen now, or again and again until it works."""
        loop = asyncio.get_running_loop()
        loop.add_reader(self._zap.fileno(), self._serve_zap)
        loop.call_soon(self._serve_zap)
        self._bind(read, read_monitor)

    def _bind(
        self,
        read: Callable[[RouterSocket], object],
        read_monitor: Callable[[RouterSocket], object],
    ) -> None:
        endpoint = self._config.endpoint
        try:
            self.router.open(endpoint, read, read_monitor)
        except zmq.ZMQError as error:
            if self._last_error != str(error):
                self._last_error = str(error)
                detail = f"other machines cannot connect to {endpoint} yet: {error}"
                self._engine.events.emit("not_served", path=self._engine.path, detail=detail)
            loop = asyncio.get_running_loop()
            self._retry = loop.call_later(_BIND_RETRY_S, self._bind, read, read_monitor)
            return
        endpoint = self.router.endpoint
        self.port = int(endpoint.rpartition(":")[2])
        self._engine.events.emit("reachable", endpoint=endpoint)

    def on_handshake_failed(self, code: int) -> None:
        """A handshake has failed before anybody was asked about its key."""
        if code == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
            reason = "it does not encrypt"
        elif code == zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC:
            reason = "it has the public key of another host"
        elif code < zmq.PROTOCOL_ERROR_ZMTP_UNSPECIFIED:  # an errno: its end was quicker than ours
            reason = "it hung up before it had shown a key, as a client does that does not encrypt"
        else:
            reason = f"it is no client of embedq ({code:#x})"
        self.authenticator.refuse("", reason)

    def _serve_zap(self) -> None:
        """Answer what ZeroMQ asks about those who come."""
        while _events(self._zap) & zmq.POLLIN:
            parts = self._zap.recv_multipart(zmq.NOBLOCK)
            if b"" in parts:
                self._zap.send_multipart(self.authenticator.reply(parts), zmq.NOBLOCK)

    def _on_refused(self, address: str, reason: str, count: int) -> None:
        self._engine.events.emit("client_refused", address=address, why=reason, count=count)

    def close(self) -> None:
        """Let nobody in any more."""
        if self._retry is not None:
            self._retry.cancel()
        self.router.close()
        if not self._zap.closed:
            with suppress(ValueError):
                asyncio.get_running_loop().remove_reader(self._zap.fileno())
            self._zap.close()
