"""A client engine that is connected to the `host` fixture."""

from __future__ import annotations

from embedq.ipc.client.connection import Connection
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.client.handles import RemoteGroup, RemoteQueue
from tests.ipc.conftest import Host
from tests.polling import wait_until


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


def reconnect(connection: Connection) -> None:
    """Make a client drop its connection, and return once its thread has taken that up."""
    dropped = []

    def drop(dealer, _seconds):
        dealer.disconnected = True
        dropped.append(dealer)
        del connection._wait

    connection._wait = drop
    wait_until(lambda: connection._wakeup.send() or dropped)
