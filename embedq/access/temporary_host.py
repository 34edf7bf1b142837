"""A backend for one change: a connection to the host, or the database itself if it has none.

A temporary host does not accept clients, and neither kind takes part in failover.
"""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Final

from embedq.access.location import Location
from embedq.errors import EmbedqError, StoreInUse, WrongVersion
from embedq.ipc.runtime_dir import find_host

if TYPE_CHECKING:
    from embedq.broker.engine import Engine
    from embedq.broker.redaction.redaction import Redact
    from embedq.clock import Clock
    from embedq.ipc.client.engine import RemoteEngine
    from embedq.storage.connection import Durability

#: A process that has held the database for this long is assumed not to be a short command.
_LONG_LIVED_S: Final = 3.0
_RETRY_S: Final = 0.02

_IN_USE_HINT: Final = (
    "that process is busy or does not accept connections: try again, or stop it first; peek, "
    "queues, stats, dead list, dead show, doctor, check and backup also work while it runs"
)


def connect_remote(address: str, keys: str | None, wait_s: float) -> RemoteEngine:
    """Connect to a host on another machine."""
    from embedq.ipc.client.engine import RemoteEngine  # noqa: PLC0415  # imports zmq
    from embedq.ipc.keys import client_keys  # noqa: PLC0415

    backend = RemoteEngine(address, keys=client_keys(keys or ""))
    backend.open(wait_s)
    return backend


def open_or_connect(
    location: Location, durability: Durability, redact: Redact | None, clock: Clock, wait_s: float
) -> Engine | RemoteEngine:
    """Open a file or a PostgreSQL store, or connect to its host.

    Raises StoreInUse if one process holds it for `wait_s` seconds without accepting connections.
    """
    holder: object = None
    deadline = 0.0
    while True:
        try:
            return _open(location.path, durability, redact)
        except StoreInUse as error:
            connected = _try_connect(location.path, wait_s)
            if connected is not None:
                return connected
            started = error.details.get("started_ms")
            current = (error.pid, started, error.message)
            if holder != current:  # a different process holds the lock now
                holder, deadline = current, clock.monotonic() + wait_s
            long_lived = isinstance(started, int) and clock.time() - started / 1000 > _LONG_LIVED_S
            if long_lived or clock.monotonic() >= deadline:
                raise _in_use(location, error) from error
        time.sleep(_RETRY_S)


def _open(path: str, durability: Durability, redact: Redact | None) -> Engine:
    from embedq.broker.host import open_engine  # noqa: PLC0415
    from embedq.ipc.host.progress_recovery import recover_progress  # noqa: PLC0415

    engine = open_engine(path, durability=durability, maintenance=False)
    try:
        recover_progress(engine, redact)
    except BaseException:
        engine.close()
        raise
    return engine


def _try_connect(path: str, wait_s: float) -> RemoteEngine | None:
    """Connect to the host, or return None if it does not accept connections or has exited."""
    if find_host(path) is None:
        return None
    from embedq.ipc.client.engine import RemoteEngine  # noqa: PLC0415  # imports zmq

    backend = RemoteEngine(path, name=f"embedq-{os.getpid()}")
    try:
        backend.open(wait_s)
    except EmbedqError as error:
        if error.retryable and not isinstance(error, WrongVersion):
            return None
        raise
    return backend


def _in_use(location: Location, error: StoreInUse) -> StoreInUse:
    """Return the error for a host that this process cannot connect to."""
    if location.is_postgres:
        from embedq.ipc.published_host import why_no_host  # noqa: PLC0415

        reason = why_no_host(location.path)
        return StoreInUse(reason.message, hint=reason.hint)
    started = error.details.get("started_ms")
    return StoreInUse(error.message, hint=_IN_USE_HINT, pid=error.pid, started_ms=started)
