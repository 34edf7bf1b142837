"""The dashboard's access to a database.

Pages query the database directly, so they work without a host and take no time from a running
one. Statistics and actions go through the host.
"""

from __future__ import annotations

import os
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final

from embedq.app.broker import Broker
from embedq.app.roles import open_node
from embedq.app.status_reader import open_reader
from embedq.broker.backend import Backend
from embedq.broker.redaction import Redact
from embedq.broker.redactor import Redactor
from embedq.errors import InvalidOption, short_repr
from embedq.ipc.address import is_address
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.runtime_dir import HostInfo, find_host
from embedq.storage.read.reader import DatabaseReader
from embedq.storage.read.standalone import StandaloneReader
from embedq.support.database_url import is_postgres_url
from embedq.support.fork import detect_fork, immortalise, on_fork
from embedq.support.locks import new_lock

_HOST_TIMEOUT_S: Final = 2.0


class Source(ABC):
    """A database and, if one is running, its host. All methods may block."""

    #: Keeps the connections to PostgreSQL open between requests.
    _latest_reader: StandaloneReader | None = None

    @property
    @abstractmethod
    def path(self) -> str:
        """The database path, its URL without the password, or ":memory:"."""

    @abstractmethod
    def redactor(self, stored: Sequence[tuple[str, str]]) -> Redactor:
        """Return a redactor for the `stored` rules and the settings of this process."""

    @abstractmethod
    def backend(self) -> Backend | None:
        """Return the running host, or None if there is none."""

    @property
    def starts_host(self) -> bool:
        """Whether the application starts a host on its first call, if none is running."""
        return False

    @abstractmethod
    def writable(self) -> AbstractContextManager[Backend]:
        """Return a backend for the duration of one action."""

    def reader(self) -> DatabaseReader:
        """Return read access to the stored data."""
        return self.standalone_reader()

    def standalone_reader(self) -> StandaloneReader:
        """Return a reader that does not depend on the host."""
        reader = self._latest_reader = open_reader(self.path)
        return reader


class BrokerSource(Source):
    """The database of a `Broker` in this process.

    Until the application opens the broker, this behaves like a `FileSource`.
    """

    def __init__(self, broker: Broker) -> None:
        if not isinstance(broker, Broker):
            raise InvalidOption(
                f"broker must be a Broker, got {short_repr(broker)}",
                hint="for example, embedq.web.app(Broker('app.db'), token=...)",
                argument="broker",
            )
        self._broker = broker
        self._observer = _ObserverConnection()
        weakref.finalize(self, self._observer.close)

    @property
    def path(self) -> str:
        """The broker's current path, which a test fixture may change."""
        return self._broker.holder.path

    def redactor(self, stored: Sequence[tuple[str, str]]) -> Redactor:
        """Add the broker's rules, which are not stored until it has opened the database."""
        rules = {*stored, *self._broker.holder.redaction_rules()}
        return Redactor(sorted(rules), self._broker.settings.redact)

    def backend(self) -> Backend | None:
        """Return the broker's backend, unless it is a client that has lost its host."""
        if is_address(self.path):
            raise InvalidOption(
                f"the dashboard needs a local database or a PostgreSQL URL, got {self.path}",
                hint="run it on the host's machine",
                argument="broker",
            )
        if self._broker.holder.may_become_host:
            if not self._exists():
                with self._open_temporarily():
                    pass  # creates the database
            return self._observer.connect(self.path)
        self._observer.close()
        backend = self._broker.backend
        return backend if backend.local_engine or find_host(self.path) else None

    def _exists(self) -> bool:
        if not is_postgres_url(self.path):
            return Path(self.path).exists()
        try:
            self.standalone_reader()
        except InvalidOption:
            return False
        return True

    @property
    def starts_host(self) -> bool:
        """Whether the broker is still unopened, and its role allows it to be the host."""
        return self._broker.holder.may_become_host and self._broker.settings.role != "client"

    def writable(self) -> AbstractContextManager[Backend]:
        """Return the broker's backend, or open the database for one action."""
        holder = self._broker.holder
        if is_postgres_url(self.path):
            find_host(self.path)  # raises at once in an outage, whereas the broker would wait
        return self._open_temporarily() if holder.may_become_host else nullcontext(holder.backend)

    @contextmanager
    def _open_temporarily(self) -> Iterator[Backend]:
        holder = self._broker.holder
        with closing(open_node(holder.pinned_settings, holder.clock, holder.limits)) as node:
            node.backend.redact = holder.settings.redact
            yield node.backend

    def reader(self) -> DatabaseReader:
        """Use the engine's connections in a host, and separate ones in a client."""
        if is_postgres_url(self.path):
            with suppress(InvalidOption):  # `backend` creates a missing schema
                return super().reader()
        backend = self.backend()
        engine = None if backend is None else backend.local_engine
        return super().reader() if engine is None else engine.reader


class FileSource(Source):
    """A database whose application may start and stop at any time.

    This process takes no part in failover, because the application would then run with the
    dashboard's settings, or fail to start with `role="host"`. `open_backend` connects to the host
    or locks the database for a single action.
    """

    def __init__(
        self,
        path: str,
        open_backend: Callable[[], AbstractContextManager[Backend]],
        redact: Redact | None = None,
        redact_args: Sequence[str] = (),
        additional: Redact | None = None,
    ) -> None:
        self._path = open_reader(path).path  # also validates the database
        self._open_backend = open_backend
        self._settings = redact, redact_args
        self._additional = additional
        self._observer = _ObserverConnection()

    @property
    def path(self) -> str:
        """The absolute database path, or the URL without its password."""
        return self._path

    def redactor(self, stored: Sequence[tuple[str, str]]) -> Redactor:
        """Add the settings and the patterns of the command line."""
        redactor = Redactor(stored, *self._settings)
        return redactor if self._additional is None else redactor.adding(self._additional)

    def backend(self) -> Backend | None:
        """Return a connection to the current host, reconnecting if the host has changed."""
        return self._observer.connect(self._path)

    def writable(self) -> AbstractContextManager[Backend]:
        """Return the running host, or act as the host for one action."""
        backend = self.backend()
        return self._open_backend() if backend is None else nullcontext(backend)

    def close(self) -> None:
        """Disconnect from the host."""
        self._observer.close()


class _ObserverConnection:
    """A connection to the current host that takes no part in failover. Thread-safe."""

    def __init__(self) -> None:
        self._lock = new_lock()
        self._host: HostInfo | None = None
        self._client: RemoteEngine | None = None
        on_fork(self)

    def forked_in_child(self) -> None:
        immortalise(self._client)
        self._host = self._client = None

    def connect(self, path: str) -> RemoteEngine | None:
        detect_fork()
        with self._lock:
            host = find_host(path)
            if host != self._host:
                self._disconnect()
            if host is not None and self._client is None:
                name = f"dashboard-{os.getpid()}"
                client = RemoteEngine(path, name=name, host_timeout=_HOST_TIMEOUT_S)
                client.open(_HOST_TIMEOUT_S)
                self._host, self._client = host, client
            return self._client

    def close(self) -> None:
        with self._lock:
            self._disconnect()

    def _disconnect(self) -> None:
        client, self._client, self._host = self._client, None, None
        if client is not None:
            client.close()
