"""The signal by which clients on a Unix socket distinguish a frozen host from a busy one.

The host serves those clients in Python, so it cannot answer a heartbeat while another thread holds
the GIL. Instead, libzmq's thread sends heartbeats into a connection within the host. Each client
gets a descriptor of the receiving end, and checks that its number of unread bytes keeps changing.
"""

from __future__ import annotations

import os
import socket
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import zmq

from embedq.clock import SystemClock
from embedq.ipc import runtime_dir, zmtp
from embedq.platform.endpoint import NO_SIGPIPE, bind_address, connect, listen, send_descriptor
from embedq.platform.sockets import readable_bytes, receive_sockets

#: Sent instead of a ZMTP greeting to request the descriptor.
REQUEST: Final = b"?"
#: Shorter than the interval of a client's checks, so that each check sees a change.
_HEARTBEAT_MS: Final = 500
_CONNECT_TIMEOUT_S: Final = 5.0
#: Clients discard this many unread bytes, because a full buffer would stop the heartbeats.
_DISCARD_BYTES: Final = 256
_BUFFER_BYTES: Final = 1 << 16


class Beacon:
    """The host's side. The socket file `path` exists only during the constructor.

    Raises OSError, StoreFailed or ZMQError.
    """

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], path: Path) -> None:
        with ExitStack() as on_error:
            self._sender = on_error.enter_context(context.socket(zmq.DEALER))
            self._sender.setsockopt(zmq.LINGER, 0)
            self._sender.setsockopt(zmq.RECONNECT_IVL, -1)
            self._sender.setsockopt(zmq.HEARTBEAT_IVL, _HEARTBEAT_MS)
            self._sender.setsockopt(zmq.HEARTBEAT_TIMEOUT, 0)
            with listen(path) as listener:
                try:
                    listener.settimeout(_CONNECT_TIMEOUT_S)
                    self._sender.connect(bind_address(path))
                    self._receiver = on_error.enter_context(listener.accept()[0])
                finally:
                    runtime_dir.remove(path)
            self._receiver.setblocking(False)
            self._receiver.send(zmtp.HANDSHAKE, NO_SIGPIPE)
            on_error.pop_all()

    def share(self, connection: socket.socket) -> None:
        """Respond to a `REQUEST`. If that fails, the client repeats the request."""
        with suppress(OSError):
            send_descriptor(connection, self._receiver.fileno())

    def close_in_child(self) -> None:
        """Close the descriptor that a forked child has inherited."""
        self._receiver.close()

    def close(self) -> None:
        """Stop the heartbeats."""
        self._sender.close()
        self._receiver.close()


class BeaconObserver:
    """A client's side. Create it before connecting, so that the host handles its request first.

    Silence is counted in checks, so that a pause of the client does not add to it.
    Raises OSError if the host is not listening on `path`.
    """

    def __init__(self, path: Path, interval_s: float, timeout_s: float) -> None:
        self._path = path
        self._interval_s = interval_s
        self._timeout_s = timeout_s
        self._check_at = SystemClock.monotonic() + interval_s
        self._fd: int | None = None
        self._unread = 0
        self._silent_checks = 0
        self._request: socket.socket | None = self._send_request()

    def _send_request(self) -> socket.socket:
        connection = connect(self._path, 0)
        try:
            connection.send(REQUEST, NO_SIGPIPE)
        except BaseException:
            connection.close()
            raise
        return connection

    def _read_response(self) -> None:
        """Take the descriptor if it has arrived, or repeat a request that has failed."""
        if self._request is None:
            with suppress(OSError):
                self._request = self._send_request()
            return
        try:
            response = receive_sockets(self._request)
            while response and isinstance(response, bytes):  # the host's greeting
                response = receive_sockets(self._request)
            if isinstance(response, list):
                self._fd = response[0]
        except BlockingIOError:
            return
        except OSError:
            pass
        self._request.close()
        self._request = None

    @property
    def seconds_until_check(self) -> float:
        """The time after which `is_frozen` must be called again."""
        return max(0.0, self._check_at - SystemClock.monotonic())

    def is_frozen(self) -> bool:
        """Check the beacon if that is due, and return whether the host has stopped running."""
        if (now := SystemClock.monotonic()) >= self._check_at:
            self._check_at = now + self._interval_s
            if self._fd is None:
                self._read_response()
            if self._fd is not None:
                self._check(self._fd)
        return self._silent_checks * self._interval_s >= self._timeout_s

    def _check(self, fd: int) -> None:
        unread = readable_bytes(fd)
        self._silent_checks = self._silent_checks + 1 if unread == self._unread else 0
        if unread >= _DISCARD_BYTES:
            with suppress(OSError):  # another client was faster
                os.read(fd, _BUFFER_BYTES)
            unread = 0
        self._unread = unread

    def close(self) -> None:
        """Close the descriptors. Idempotent."""
        if self._request is not None:
            self._request.close()
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None
