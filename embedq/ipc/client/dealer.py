"""One socket from a client to one host, and whether the host is still there.

Knows: ZeroMQ's options, its heartbeat and its monitor, keys for a host on another machine.
Does not know: frames, sessions, what comes after the end of a host.
"""

from __future__ import annotations

import secrets
import select
import socket
import struct
import threading
from typing import Final, Self

import zmq

from embedq.errors import KeyRefused
from embedq.ipc.keys import ClientKeys

#: Messages up to this size are copied into the socket, larger ones are lent to it.
_ZERO_COPY_BYTES: Final = 64 << 10
#: Only clients ask whether the other end is there. Their question says, too, how long the host is
#: to wait for the next one: half the messages find out as much.
HEARTBEAT_MS: Final = 1_000
HEARTBEAT_TIMEOUT_MS: Final = 3_000
_LINGER_MS: Final = 500
#: ZAP's code for a key that is not allowed.
_NOT_ALLOWED: Final = 400
_EVENT: Final = struct.Struct("=HI")
#: Whatever happens to the one connection there is, it is over: a new one is a new Line.
_DISCONNECT_EVENTS: Final = (
    zmq.EVENT_DISCONNECTED
    | zmq.EVENT_CLOSED
    | zmq.EVENT_CONNECT_RETRIED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)
_HANDSHAKE_FAILED: Final = (
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
)


_EVENTS: Final = int(zmq.EVENTS)
_READABLE: Final = int(zmq.POLLIN)
_WRITABLE: Final = int(zmq.POLLOUT)


class _PrivateContext(zmq.Context[zmq.Socket[bytes]]):
    """A per-process context, separate from the global one that the application may terminate."""

    _instance = None
    _instance_lock = threading.Lock()


class DealerSocket:
    """One socket to one host, and whether the host is still there."""

    def __init__(
        self,
        address: str,
        max_bytes: int,
        wakeup: socket.socket,
        keys: ClientKeys | None = None,
    ) -> None:
        self.disconnected = False
        #: Somebody is there, but there was no handshake.
        self.handshake_failed = False
        #: The host has said that this key is not allowed.
        self.refusal: KeyRefused | None = None
        self._address = address
        self._keys = keys
        self._socket: zmq.Socket[bytes] = _PrivateContext.instance().socket(zmq.DEALER)
        dealer: zmq.Socket[bytes] = self._socket
        dealer.setsockopt(zmq.LINGER, _LINGER_MS)
        dealer.setsockopt(zmq.IDENTITY, secrets.token_bytes(16))
        dealer.setsockopt(zmq.MAXMSGSIZE, max_bytes)
        dealer.setsockopt(zmq.RECONNECT_IVL, -1)
        dealer.setsockopt(zmq.HEARTBEAT_IVL, HEARTBEAT_MS)
        dealer.setsockopt(zmq.HEARTBEAT_TIMEOUT, HEARTBEAT_TIMEOUT_MS)
        dealer.setsockopt(zmq.HEARTBEAT_TTL, HEARTBEAT_TIMEOUT_MS)
        if keys is not None:
            dealer.setsockopt(zmq.CURVE_SERVERKEY, keys.host)
            dealer.setsockopt(zmq.CURVE_PUBLICKEY, keys.pair.public)
            dealer.setsockopt(zmq.CURVE_SECRETKEY, keys.pair.secret)
            dealer.setsockopt(zmq.IPV6, int("[" in address))
        self._monitor = dealer.get_monitor_socket(_DISCONNECT_EVENTS)
        self._wakeup_fd = wakeup.fileno()
        # zmq.Poller blocks in C, which would stop every greenlet; gevent patches select.poll.
        self._poller = select.poll()
        for each in (dealer, self._monitor, wakeup):
            self._poller.register(each.fileno(), select.POLLIN)
        self._read_monitor()  # arms the monitor's edge-triggered descriptor
        dealer.connect(address)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.disable_monitor()
        self._monitor.close(0)
        self._socket.close()

    @property
    def can_send(self) -> bool:
        """Whether the socket takes more."""
        return bool(_events(self._socket) & _WRITABLE)

    def send(self, data: bytes) -> None:
        """Send one message, and never wait: ask `can_send` first.

        A host that dies between the two takes its connection along, and there will not be
        another one on this line: what is sent then is lost with the host.
        """
        try:
            self._socket.send(data, zmq.NOBLOCK, len(data) < _ZERO_COPY_BYTES)
        except zmq.Again:
            self.disconnected = True
            self._read_monitor()  # it hung up before anybody looked: why is known all the same

    def poll(self, seconds: float, *, to_send: bool = False) -> bool:
        """Wait for a message, for the end of the host, or to be woken; or until it can send.

        Returns whether it was woken. It may also return early for no reason.
        """
        # The socket's descriptor is edge-triggered, so check its state before blocking.
        if _events(self._socket) & (_READABLE | _WRITABLE if to_send else _READABLE):
            seconds = 0
        ready = self._poller.poll(seconds * 1000)
        self._read_monitor()
        return any(each == self._wakeup_fd for each, _ in ready)

    @property
    def diagnosis(self) -> str:
        """Why a host on another machine does not serve this process, once that is over."""
        if self._keys is None:
            return ""
        if not self.handshake_failed:
            return f"nobody answers at {self._address}"
        file = self._keys.file.with_name("host.public")
        return f"what listens at {self._address} has not the key of {file}, or is no host"

    def _read_monitor(self) -> None:
        """Take what the monitor tells."""
        while _events(self._monitor) & _READABLE:
            self._on_monitor_event(*_EVENT.unpack(self._monitor.recv_multipart(zmq.NOBLOCK)[0]))

    def _on_monitor_event(self, event: int, value: int) -> None:
        self.disconnected = True
        if event & _HANDSHAKE_FAILED:
            self.handshake_failed = True
        elif event == zmq.EVENT_HANDSHAKE_FAILED_AUTH and value == _NOT_ALLOWED:
            assert self._keys is not None  # noqa: S101 - nobody else is asked for a key
            self.refusal = KeyRefused(
                f"{self._address}: the host does not allow the key {self._keys.pair.public.hex()} "
                f"of {self._keys.file}"
            )

    def receive_all(self) -> list[bytes]:
        """Return the messages that have come."""
        messages: list[bytes] = []
        while _events(self._socket) & _READABLE:
            messages.append(self._socket.recv(zmq.NOBLOCK))
        return messages


def _events(sock: zmq.Socket[bytes]) -> int:
    events = sock.getsockopt(_EVENTS)
    assert isinstance(events, int)  # noqa: S101 - it is, for this option
    return events
