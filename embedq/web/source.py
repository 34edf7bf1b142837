"""The dashboard's access to a database.

Pages query the file directly, so they work without a host and take no time from a running one.
Statistics and actions go through the host.
"""

from __future__ import annotations

import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from embedq.app.broker import Broker
from embedq.broker.backend import Backend
from embedq.broker.engine import Engine
from embedq.broker.redaction import Redact
from embedq.errors import InvalidOption, QueueNotFound, short_repr
from embedq.ipc.address import is_address
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.runtime_dir import HostInfo, find_host
from embedq.policy import QueuePolicy
from embedq.storage.read import browse
from embedq.storage.read.readonly import ReadOnlyStore
from embedq.storage.rows import GroupRow

T = TypeVar("T")
_HOST_TIMEOUT_S: Final = 2.0


class StoredQueue(NamedTuple):
    """A queue and its groups, as stored."""

    id: int
    name: str
    policy: QueuePolicy
    groups: list[GroupRow]


class Reader:
    """Read access to a database for the duration of one request."""

    def __init__(self, store: Engine | ReadOnlyStore) -> None:
        self._read = store.store.query if isinstance(store, Engine) else store.read
        self.ids = store.ids
        self.now_ms = store.now_ms()
        #: Changes if the database is recreated or restored, which invalidates cached indexes.
        self.identity = (
            store.ids,
            store.opened_at if isinstance(store, Engine) else Path(store.path).stat().st_ino,
        )

    def read(self, query: browse.Query[T]) -> T:
        """Run a query on one snapshot."""
        return self._read(query)

    def queue(self, name: str) -> StoredQueue:
        """Return a queue, or raise QueueNotFound."""
        found = self.read(partial(browse.queue_by_name, name))
        if found is None:
            raise QueueNotFound(f"queue {short_repr(name)} does not exist", hint="")
        row, groups = found
        return StoredQueue(row.id, row.name, row.policy, groups)


class Source(ABC):
    """A database and, if one is running, its host. All methods may block."""

    @property
    @abstractmethod
    def path(self) -> str:
        """The database path, or ":memory:"."""

    @property
    @abstractmethod
    def redact(self) -> Redact | None:
        """The function that removes secrets from displayed text."""

    @abstractmethod
    def backend(self) -> Backend | None:
        """Return the running host, or None if there is none."""

    @abstractmethod
    def writable(self) -> AbstractContextManager[Backend]:
        """Return a backend for the duration of one action."""

    def reader(self) -> Reader:
        """Return read access to the stored data."""
        return Reader(ReadOnlyStore(self.path))


class BrokerSource(Source):
    """The database of a `Broker` in this process."""

    def __init__(self, broker: Broker) -> None:
        if not isinstance(broker, Broker):
            raise InvalidOption(
                f"broker must be a Broker, got {short_repr(broker)}",
                hint="for example, embedq.web.app(Broker('app.db'), token=...)",
                argument="broker",
            )
        self._broker = broker

    @property
    def path(self) -> str:
        """The broker's current path, which a test fixture may change."""
        return self._broker.holder.path

    @property
    def redact(self) -> Redact | None:
        """The broker's `redact` setting."""
        return self._broker.settings.redact

    def backend(self) -> Backend | None:
        """Return the broker's backend, unless it is a client that has lost its host."""
        if is_address(self.path):
            raise InvalidOption(
                f"the dashboard needs a local database, got {self.path}",
                hint="run it on the host's machine",
                argument="broker",
            )
        backend = self._broker.backend
        return backend if isinstance(backend, Engine) or find_host(self.path) else None

    def writable(self) -> AbstractContextManager[Backend]:
        """Return the broker's backend."""
        return nullcontext(self._broker.backend)

    def reader(self) -> Reader:
        """Use the engine's connections in a host, and separate ones in a client."""
        backend = self.backend()
        return Reader(backend) if isinstance(backend, Engine) else super().reader()


class FileSource(Source):
    """A database file whose application may start and stop at any time.

    This process takes no part in failover, because the application would then run with the
    dashboard's settings, or fail to start with `role="host"`. `open_backend` connects to the host
    or locks the database for a single action.
    """

    def __init__(
        self,
        path: str,
        open_backend: Callable[[], AbstractContextManager[Backend]],
        redact: Redact | None = None,
    ) -> None:
        self._path = ReadOnlyStore(path).path  # also validates the file
        self._open_backend = open_backend
        self._redact = redact
        self._lock = threading.Lock()
        self._host: HostInfo | None = None
        self._client: RemoteEngine | None = None

    @property
    def path(self) -> str:
        """The absolute database path."""
        return self._path

    @property
    def redact(self) -> Redact | None:
        """The configured redaction function."""
        return self._redact

    def backend(self) -> Backend | None:
        """Return a connection to the current host, reconnecting if the host has changed."""
        with self._lock:
            host = find_host(self._path)
            if host != self._host:
                self._disconnect()
            if host is not None and self._client is None:
                name = f"dashboard-{os.getpid()}"
                client = RemoteEngine(self._path, name=name, host_timeout=_HOST_TIMEOUT_S)
                client.open(_HOST_TIMEOUT_S)
                self._host, self._client = host, client
            return self._client

    def writable(self) -> AbstractContextManager[Backend]:
        """Return the running host, or act as the host for one action."""
        backend = self.backend()
        return self._open_backend() if backend is None else nullcontext(backend)

    def close(self) -> None:
        """Disconnect from the host."""
        with self._lock:
            self._disconnect()

    def _disconnect(self) -> None:
        client, self._client, self._host = self._client, None, None
        if client is not None:
            client.close()
