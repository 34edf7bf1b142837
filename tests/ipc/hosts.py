"""Successive in-process hosts on one database, and clients that survive them."""

from __future__ import annotations

import itertools
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from embedq import QueuePolicy
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState
from embedq.ipc import protocol
from embedq.ipc.host.server import Server
from embedq.ipc.progress.table import ProgressTable
from embedq.ipc.runtime_dir import create_runtime_dir, previous_sessions, resolve_runtime_dir
from tests.ipc.peer import Peer, peer_of


class Hosts:
    def __init__(self, path: Path | str, route: str = "socket") -> None:
        self.path, self.route = path, route
        self.stack = ExitStack()
        self.engine: Engine | None = None
        self.server: Server

    def open(self, *, serve: bool = True, grace_s: float = 60.0) -> GroupState:
        """Simulate a crash of the current host, if any, and start the next one."""
        if self.engine is not None:
            self.server.stop()
            self.engine.writer.close()
            self.engine.maintenance.stop()
            self.engine.store.close(clean=False)
        left = previous_sessions(self.path)
        self.engine = open_engine(self.path, survivors=left)
        self.queue = self.engine.queue("orders", QueuePolicy(max_attempts=9))
        self.group = self.engine.group(self.queue)
        self.server = Server(self.engine, self.path, grace_s=grace_s)
        if serve:
            self.server.start()
        return self.group

    def peer(self, **options: Any) -> Peer:
        return peer_of(self.server, self.path, self.route, **options)

    def close(self) -> None:
        self.stack.close()
        self.server.stop()
        self.engine.close()


class Client:
    """A raw client with a progress table, which the host uses only on the local socket."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.numbers = itertools.count(1)
        self.peer = hosts.peer(numbers=self.numbers)
        self.table = ProgressTable.create(
            create_runtime_dir(resolve_runtime_dir(hosts.path)), self.peer.token
        )
        hosts.stack.callback(self.close)
        self.epoch = 0
        self.hello()

    def hello(self, held: list[protocol.HeldLease] | None = None) -> protocol.Welcome:
        welcome = self.peer.hello(
            epoch=self.epoch, progress_table=str(self.table.path), held=held or []
        )
        self.epoch = welcome.epoch
        self.table.rewrite(welcome.epoch)
        return welcome

    def claim(self, count: int, started: int) -> list[protocol.WireLease]:
        found: list[protocol.WireLease] = []
        while len(found) < count:
            found += self.peer.settle_and_claim(
                group=self.hosts.group.id, most=count - len(found), wait_ms=20_000, keep=True
            ).leases
        for lease in found[:started]:
            self.start(lease.mark, lease.counter)
        return found

    def start(self, mark: int, counter: int) -> None:
        if self.hosts.route == "socket":
            self.table.start(mark, counter)

    def reconnect(self, held: list[protocol.HeldLease]) -> protocol.Welcome:
        token = self.peer.token
        self.peer.close()
        self.peer = self.hosts.peer(session=token, numbers=self.numbers)
        return self.hello(held)

    def close(self) -> None:
        self.peer.close()
        self.table.close()


def presented(
    group: GroupState, lease: protocol.WireLease, *, started: bool = False
) -> protocol.HeldLease:
    seq = lease.message.seq
    return protocol.HeldLease(
        group.id, seq, lease.counter, started=started, mark=lease.mark, keep=True
    )


def put(hosts: Hosts, count: int) -> list[int]:
    return list(hosts.engine.put_many(hosts.queue, [b"%d" % n for n in range(count)]))
