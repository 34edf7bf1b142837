"""A fake host, controlled by the test, for testing the client side."""

from __future__ import annotations

import os
import time
from collections import deque
from pathlib import Path
from typing import Self, TypeVar

import zmq

from embedq.ipc import keys, protocol
from embedq.ipc.client.connection import Connection
from embedq.ipc.runtime_dir import HostInfo
from embedq.limits import LIMITS
from embedq.platform.endpoint import allowed_user, bind_address, publish
from embedq.platform.types import Location
from embedq.version import __version__
from tests.processes import TIMEOUT_S

R = TypeVar("R", bound=protocol.Request)


class ScriptedHost:
    """A ROUTER socket whose address depends on `epoch`."""

    def __init__(self, folder: Path, epoch: int = 1) -> None:
        self.epoch = epoch
        path = folder / str(epoch)
        self.endpoint = f"ipc://{path}"
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.socket = self.context.socket(zmq.ROUTER)
        self.socket.setsockopt(zmq.LINGER, 0)
        key = None
        if allowed_user() is None:
            pair = keys.pair_of(os.urandom(32))
            key, self.socket.curve_secretkey = pair.public, pair.secret
            self.socket.curve_server = True
        self.socket.bind(bind_address(path))
        publish(path, Location(self.socket.last_endpoint.decode(), key))
        self.client = b""
        self.inbox: deque[protocol.AnyRequest] = deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def end(self) -> None:
        """Close the connections without notice, like a killed process."""
        if not self.socket.closed:
            self.socket.close()
            self.context.term()

    def raw(self, data: bytes) -> None:
        self.socket.send_multipart([self.client, data])

    def send(self, *responses: protocol.Response) -> None:
        self.raw(protocol.encode(responses))

    def get(self, kind: type[R], timeout: float = TIMEOUT_S) -> R:
        """Return the next request of a type, leaving others in the inbox."""
        until = time.monotonic() + timeout
        while True:
            for request in self.inbox:
                if isinstance(request, kind):
                    self.inbox.remove(request)
                    return request
            left = until - time.monotonic()
            if left <= 0 or not self.socket.poll(round(left * 1000)):
                raise AssertionError(f"no {kind.__name__} frame; received {list(self.inbox)}")
            self.client, data = self.socket.recv_multipart()
            self.inbox.extend(protocol.decode_requests(data))

    def welcome(self, **fields: object) -> protocol.Hello:
        """Wait for Hello and send Welcome."""
        hello = self.get(protocol.Hello)
        known = {
            "epoch": self.epoch,
            "session": 7,
            "pid": 1,
            "key": bytes(16),
            "now_ms": 0,
            "max_bytes": protocol.request_limit(LIMITS),
            "epoch_id": self.epoch,
        }
        self.send(protocol.Welcome(**(known | fields)))
        return hello


class ScriptedHosts:
    """Successive scripted hosts, and connections that use the latest one."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.hosts: list[ScriptedHost] = []
        self.connections: list[Connection] = []

    def host(self) -> ScriptedHost:
        created = ScriptedHost(self.folder, len(self.hosts) + 1)
        self.hosts.append(created)
        return created

    def find(self) -> HostInfo | None:
        if not self.hosts or self.hosts[-1].socket.closed:
            return None
        return HostInfo(1, self.hosts[-1].epoch, self.hosts[-1].endpoint)

    def connection(self, **options: object) -> Connection:
        """Start a connection without waiting for a host."""
        created = Connection(self.find, hello, **options)
        self.connections.append(created)
        created.start_background()
        return created

    def close(self) -> None:
        for host in self.hosts:
            host.end()
        for connection in self.connections:
            connection.close()


def hello() -> protocol.Hello:
    return protocol.Hello(__version__, b"s" * 16, "test", 1)
