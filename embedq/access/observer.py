"""The connection to a running host, for a process that must not become the host."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from typing import TYPE_CHECKING, Final, TypeAlias, cast

from embedq.access.location import locate
from embedq.errors import HostGone, NoHost, StoreClosed
from embedq.ipc.diagnosis import unresponsive_host
from embedq.ipc.runtime_dir import HostInfo, find_host
from embedq.platform.processes import is_suspended
from embedq.support.fork import detect_fork, immortalise, on_fork
from embedq.support.locks import new_lock

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.ipc.client.engine import RemoteEngine

#: A host that neither accepts a connection nor answers a ping in this time is not responding.
TIMEOUT_S = 2.0
#: The errors of a host that is not responding.
NO_RESPONSE: Final = (NoHost, HostGone, StoreClosed)

#: Provides the running host for a block of reads, or None if there is none.
Connect: TypeAlias = "Callable[[], AbstractContextManager[Backend | None]]"


class Observer:
    """Keeps a connection to the current host, and takes no part in failover. Thread-safe."""

    def __init__(self, name: str = "observer") -> None:
        self._name = name
        self._lock = new_lock()
        self._host: HostInfo | None = None
        self._client: RemoteEngine | None = None
        on_fork(self)

    def forked_in_child(self) -> None:
        """Abandon the parent's connection."""
        immortalise(self._client)
        self._host = self._client = None

    def connect(self, path: str) -> Backend | None:
        """Return the connection, or None without a host. Raises NoHost if it does not respond."""
        detect_fork()
        with self._lock:
            host = find_host(path)
            if host != self._host:
                self._disconnect()
            if host is not None and self._client is None:
                if host.pid is not None and is_suspended(host.pid):
                    raise unresponsive_host(host)
                self._client = self._open(path)
                self._host = None if self._client is None else host
            return self._client

    def host(self, path: str) -> Backend | None:
        """Like `connect`, but with `for_reading`."""
        connection = self.connect(path)
        return connection and for_reading(connection)

    def _open(self, path: str) -> RemoteEngine | None:
        from embedq.ipc.client.engine import RemoteEngine  # noqa: PLC0415  # imports zmq

        client = RemoteEngine(path, name=f"{self._name}-{os.getpid()}", host_timeout=TIMEOUT_S)
        try:
            client.open(TIMEOUT_S)
        except NoHost:
            if find_host(path) is not None:
                raise
            return None
        return client

    def close(self) -> None:
        """Disconnect. A later call connects again."""
        with self._lock:
            self._disconnect()

    def _disconnect(self) -> None:
        client, self._client, self._host = self._client, None, None
        if client is not None:
            client.close(wait=not client.probe.is_silent)


@contextmanager
def observe_host(path: str) -> Iterator[Backend | None]:
    """Like `Observer.host`, with a connection that lasts for the block."""
    with closing(Observer()) as observer:
        yield observer.host(path)


def for_reading(backend: Backend) -> Backend:
    """Return a backend whose `admin` raises NoHost instead of waiting for a frozen host."""
    if backend.local_engine is not None:
        return backend
    return cast("Backend", _ReadingClient(cast("RemoteEngine", backend)))


def host_of(backend: Backend) -> Backend | None:
    """Return an application's backend `for_reading`, or None if it has lost its host.

    Raises at once if PostgreSQL is unavailable, whereas the backend would wait for it.
    """
    location, is_local = locate(backend.path), backend.local_engine is not None
    is_published = location.is_postgres or (location.is_file and not is_local)
    is_missing = is_published and find_host(location.path) is None
    return None if is_missing and not is_local else for_reading(backend)


class _ReadingClient:
    def __init__(self, client: RemoteEngine) -> None:
        self._client = client
        self.admin = client.probing_admin(TIMEOUT_S)

    def __getattr__(self, name: str) -> object:
        return getattr(self._client, name)
