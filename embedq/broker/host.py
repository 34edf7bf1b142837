"""Opening of a database as its host."""

from __future__ import annotations

import os
from collections.abc import Collection

from embedq.broker.engine import Engine
from embedq.broker.queues.queue_defaults import set_initial_defaults
from embedq.broker.recovery.lease_recovery import expect_sessions
from embedq.clock import Clock, SystemClock
from embedq.limits import LIMITS, Limits, queue_defaults_of
from embedq.storage.connection import Durability
from embedq.storage.memory import MemoryStore
from embedq.storage.sqlite import open_store
from embedq.support.database_url import is_postgres_url

MEMORY = ":memory:"


def open_engine(
    path: str | os.PathLike[str],
    *,
    durability: Durability = "full",
    clock: Clock | None = None,
    limits: Limits = LIMITS,
    maintenance: bool = True,
    survivors: Collection[bytes] | None = None,
) -> Engine:
    """Open a database as its host.

    Args:
        path: The database file, a PostgreSQL URL, or ":memory:" for a temporary store.
        durability: "full" syncs every commit, so confirmed messages survive a power loss. "normal"
            syncs only at checkpoints.
        clock: The time source; defaults to the system clock.
        limits: The size and time limits.
        maintenance: Whether to start the maintenance thread. If false, the caller must call
            `engine.maintenance.run_once()`.
        survivors: Tokens of local client sessions that may have outlived the previous host. Their
            open deliveries, and those of remote clients, stay leased until the IPC server resolves
            them. None if there will be no IPC server.

    Returns:
        The engine, which the caller must close.

    Raises:
        StoreInUse: Another live process is the host.
        EmbedqError: The file cannot be used and was not changed: InsecurePermissions,
            NetworkFilesystem, NotAnEmbedqFile, SchemaTooNew, StoreCorrupt or StoreFull.
    """
    clock = clock or SystemClock()
    if os.fspath(path) == MEMORY:
        engine = Engine(MemoryStore(), clock=clock, limits=limits)
    elif is_postgres_url(path):
        engine = _open_url(os.fspath(path), durability, clock, limits)
    else:
        engine = _open_file(path, durability, clock, limits)
    try:
        if defaults := queue_defaults_of(limits):
            set_initial_defaults(engine, defaults)
        if survivors is not None:
            expect_sessions(engine, survivors)
    except BaseException:
        engine.close()  # otherwise the file lock would block every other process
        raise
    if maintenance:
        engine.maintenance.start()
    return engine


def _open_url(url: str, durability: Durability, clock: Clock, limits: Limits) -> Engine:
    from embedq.storage.postgres.store import open_postgres_store  # noqa: PLC0415  # lazy import

    store = open_postgres_store(url, durability=durability, limits=limits)
    try:
        engine = Engine(store, clock=clock, limits=limits)
    except BaseException:
        store.close(clean=False)
        raise
    store.on_lost = engine.maintenance.report_store_state
    return engine


def _open_file(
    path: str | os.PathLike[str], durability: Durability, clock: Clock, limits: Limits
) -> Engine:
    store = open_store(path, durability=durability, clock=clock, limits=limits)
    try:
        verifier = None
        if store.needs_verification:
            from embedq.storage.verify import Verifier  # noqa: PLC0415  # lazy import

            verifier = Verifier(store)
        return Engine(store, clock=clock, limits=limits, verifier=verifier)
    except BaseException:
        store.close(clean=False)
        raise
