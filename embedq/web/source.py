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
from typing import Final

from embedq.app.broker import Broker
from embedq.broker.backend import Backend
from embedq.broker.redaction import Redact
from embedq.errors import InvalidOption, short_repr
from embedq.ipc.address import is_address
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.runtime_dir import HostInfo, find_host
from embedq.storage.read.reader import DatabaseReader
from embedq.storage.read.readonly import ReadOnlyStore

_HOST_TIMEOUT_S: Final = 2.0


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

    def reader(self) -> DatabaseReader:
        """Return read access to the stored data."""
        return ReadOnlyStore(self.path)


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
        return backend if backend.local_engine or find_host(self.path) else None

    def writable(self) -> AbstractContextManager[Backend]:
        """Return the broker's backend."""
        return nullcontext(self._broker.backend)

    def reader(self) -> DatabaseReader:
        """Use the engine's connections in a host, and separate ones in a client."""
        backend = self.backend()
        engine = None if backend is None else backend.local_engine
        return super().reader() if engine is None else engine.reader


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
