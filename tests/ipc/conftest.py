"""Fixtures that provide real and scripted hosts."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState, QueueState
from embedq.ipc.host.server import Server
from embedq.ipc.routes import BY_PREFIX
from embedq.limits import LIMITS, Limits
from embedq.platform.endpoint import SHORT_FOLDERS
from tests.app.postgres_cluster import client_location
from tests.ipc.peer import Peer, peer_of
from tests.ipc.scripted import ScriptedHosts


class Host:
    """An engine with one queue and one group, and its IPC server. Clients use `client_path`."""

    def __init__(self, path: Path | str, route: str = "socket", limits: Limits = LIMITS) -> None:
        self.path, self.route = path, route
        self.client_path = client_location(path, route)
        self.stack = ExitStack()
        self.engine: Engine = open_engine(path, limits=limits)
        self.stack.callback(self.engine.close)
        self.queue: QueueState = self.engine.queue("orders")
        self.group: GroupState = self.engine.group(self.queue)
        self.server = Server(self.engine, path)

    def start(self, **options: Any) -> None:
        if options:
            self.server = Server(self.engine, self.path, **options)
        self.server.start()
        self.stack.callback(self.server.stop)

    def peer(self, *, hello: bool = True, **options: Any) -> Peer:
        peer = self.stack.enter_context(peer_of(self.server, self.path, self.route, **options))
        if hello:
            peer.hello()
        return peer

    @property
    def queue_id(self) -> int:
        return self.queue.id

    @property
    def group_id(self) -> int:
        return self.group.id


@pytest.fixture
def checked_route(route: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Like `route`, and fails unless the hosts of this process had clients on only that route."""
    used, on_message = set(), Server._on_message

    def record(server: Server, router: Any, *message: Any) -> None:
        used.add(BY_PREFIX[router.prefix].name)
        on_message(server, router, *message)

    if route == "database":
        monkeypatch.setattr(Server, "_on_message", record)
    yield route
    assert route != "database" or used == {route}


@pytest.fixture
def limits() -> Limits:
    """The host's limits. A test can replace them with a parameter of this name."""
    return LIMITS


@pytest.fixture
def unstarted(host_path: Path | str, checked_route: str, limits: Limits) -> Iterator[Host]:
    host = Host(host_path, checked_route, limits)
    with host.stack:
        yield host


@pytest.fixture
def host(unstarted: Host) -> Host:
    unstarted.start()
    return unstarted


@pytest.fixture
def without_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the host's heartbeats, which would disconnect a client that is not reading."""
    monkeypatch.setattr("embedq.ipc.host.router._HEARTBEAT_MS", 0)


@pytest.fixture
def scripted():
    with (
        tempfile.TemporaryDirectory(dir=next(iter(SHORT_FOLDERS), None)) as folder,
        closing(ScriptedHosts(Path(folder))) as hosts,
    ):
        yield hosts
