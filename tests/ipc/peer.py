"""A raw IPC client for testing the server."""

from __future__ import annotations

import itertools
import os
import secrets
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from socket import socketpair
from typing import TYPE_CHECKING, Any, Self, TypeVar

import zmq

from embedq.ipc import protocol
from embedq.ipc.client.database_socket import DatabaseSocket
from embedq.ipc.client.dealer import HEARTBEAT_MS, HEARTBEAT_TIMEOUT_MS
from embedq.ipc.runtime_dir import find_host
from embedq.platform.endpoint import locate
from embedq.version import __version__
from tests.app.postgres_cluster import on_another_machine
from tests.processes import TIMEOUT_S

if TYPE_CHECKING:
    from embedq.ipc.host.server import Server

A = TypeVar("A", bound=protocol.Response)


def connect(socket: zmq.Socket[bytes], endpoint: str) -> None:
    """Connect a socket, with the host's key if the local endpoint has one."""
    address, host_key = locate(endpoint)
    if host_key is not None:
        socket.curve_publickey, socket.curve_secretkey = zmq.curve_keypair()
        socket.curve_serverkey = host_key
    socket.connect(address)


class Peer:
    """Sends and receives frames. Pass the token as `session` to resume a session."""

    def __init__(
        self,
        endpoint: str,
        *,
        session: bytes | None = None,
        numbers: itertools.count[int] | None = None,
        **options: Any,
    ) -> None:
        self.token = session or secrets.token_bytes(16)
        self.numbers = numbers or itertools.count(1)
        self.inbox: deque[protocol.AnyResponse] = deque()
        self._connect(endpoint, **options)

    def _connect(
        self,
        endpoint: str,
        rcvhwm: int = 1000,
        prepare: Callable[[zmq.Socket[bytes]], object] = lambda _: None,
    ) -> None:
        self.context = zmq.Context()
        self.socket = self.context.socket(zmq.DEALER)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.setsockopt(zmq.RCVHWM, rcvhwm)
        self.socket.setsockopt(zmq.HEARTBEAT_IVL, HEARTBEAT_MS)
        self.socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, HEARTBEAT_TIMEOUT_MS)
        self.socket.setsockopt(zmq.HEARTBEAT_TTL, HEARTBEAT_TIMEOUT_MS)
        prepare(self.socket)
        connect(self.socket, endpoint)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if not self.socket.closed:
            self.socket.close()
            self.context.term()

    def send(self, *requests: protocol.Request) -> None:
        self.send_bytes(protocol.encode(requests))

    def send_bytes(self, data: bytes) -> None:
        self.socket.send(data)

    def n(self) -> int:
        return next(self.numbers)

    def hello(self, **fields: Any) -> protocol.Welcome:
        known: dict[str, Any] = {
            "release": __version__,
            "session": self.token,
            "name": "peer",
            "pid": os.getpid(),
        }
        self.send(protocol.Hello(**(known | fields)))
        return self.get(protocol.Welcome)

    def request(self, make: Callable[[int], protocol.Request]) -> protocol.AnyResponse:
        n = self.n()
        self.send(make(n))
        return self.response_to(n)

    def put(self, queue: int, *bodies: bytes, seen: int = 0) -> int:
        response = self.request(lambda n: protocol.Put(n, queue, 0, list(bodies), seen))
        assert isinstance(response, protocol.PutResult), response
        return response.first

    def settle_and_claim(
        self, *endings: protocol.WireDisposition, group: int = 0, most: int = 0, **more: Any
    ) -> protocol.SettleAndClaimResult:
        response = self.request(
            lambda n: protocol.SettleAndClaim(n, list(endings), group, most, **more)
        )
        assert isinstance(response, protocol.SettleAndClaimResult), response
        return response

    def bye(self) -> None:
        assert isinstance(self.request(protocol.Bye), protocol.Ok)

    def receive(self, timeout: float = 20.0) -> bool:
        """Receive one message into the inbox, or return False on a timeout."""
        if not self.socket.poll(round(timeout * 1000)):
            return False
        self.inbox.extend(protocol.decode_responses(self.socket.recv()))
        return True

    def find(self, wanted: Callable[[protocol.AnyResponse], bool], timeout: float = 20.0) -> Any:
        until = time.monotonic() + timeout
        while True:
            for response in self.inbox:
                if wanted(response):
                    self.inbox.remove(response)
                    return response
            left = until - time.monotonic()
            if left <= 0 or not self.receive(left):
                raise AssertionError(f"no matching frame; received {list(self.inbox)}")

    def get(self, kind: type[A], timeout: float = 20.0) -> A:
        found: A = self.find(lambda response: isinstance(response, kind), timeout)
        return found

    def response_to(self, n: int, timeout: float = 20.0) -> protocol.AnyResponse:
        found: protocol.AnyResponse = self.find(
            lambda response: (
                getattr(response, "n", None) == n
                and not isinstance(response, protocol.CallProgress)
            ),
            timeout,
        )
        return found


class DatabasePeer(Peer):
    """A peer on the route through PostgreSQL, which takes a URL as its endpoint."""

    def _connect(self, endpoint: str, rcvhwm: int = 0) -> None:
        del rcvhwm  # the link's window limits the unread data
        self._stack = ExitStack()
        self._messages: deque[bytes] = deque()
        wakeup, _ = map(self._stack.enter_context, socketpair())
        self.socket = DatabaseSocket(endpoint, find_host(endpoint), wakeup)
        self._stack.enter_context(self.socket)
        assert self._run_until(lambda: self.socket._host_key is not None), self.socket.diagnosis

    def _run_until(self, condition: Callable[[], object], timeout: float = TIMEOUT_S) -> bool:
        """Send and receive until the condition is true, the link ends, or the time is up."""
        deadline = time.monotonic() + timeout
        while not (condition() or self.socket.disconnected):
            if (remaining := deadline - time.monotonic()) < 0:
                break
            self.socket.wait(min(remaining, 0.01))
            self._messages += self.socket.receive_all()
        return bool(condition())

    def close(self) -> None:
        self._stack.close()

    def send_bytes(self, data: bytes) -> None:
        self.socket.send(data)
        self._run_until(lambda: not self.socket._link._unsent and self.socket._db.is_idle)

    def receive(self, timeout: float = 20.0) -> bool:
        if not self._run_until(lambda: self._messages, timeout):
            return False
        self.inbox.extend(protocol.decode_responses(self._messages.popleft()))
        return True


def peer_of(server: Server, location: Any, route: str, **options: Any) -> Peer:
    """Connect a peer to the server of a database."""
    if route == "database":
        return DatabasePeer(on_another_machine(location), **options)
    return Peer(server.endpoint, **options)


def done(lease: protocol.WireLease, group: int) -> protocol.WireDisposition:
    return protocol.WireDisposition(group, lease.message.seq, lease.counter)


def released(lease: protocol.WireLease, group: int) -> protocol.WireDisposition:
    return protocol.WireDisposition(group, lease.message.seq, lease.counter, 3)
