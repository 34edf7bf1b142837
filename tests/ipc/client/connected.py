"""A client engine that is connected to the `host` fixture."""

from __future__ import annotations

from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.client.handles import RemoteGroup, RemoteQueue
from tests.ipc.conftest import Host


class Client:
    """A connected RemoteEngine with handles for the host's queue and group."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.engine = RemoteEngine(host.client_path, limits=host.engine.limits)
        self.engine.open(20)
        self.queue: RemoteQueue = self.engine.declare("orders", {})
        self.group: RemoteGroup = self.engine.group(self.queue)

    def nothing_is_held(self) -> bool:
        return not self.host.group.leases and not self.engine.held_leases.present()
