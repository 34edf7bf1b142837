"""Opening of a database as its host."""

from __future__ import annotations

import os
from collections.abc import Collection

from embedq.broker.engine import Engine
from embedq.broker.lease_recovery import expect_sessions
from embedq.clock import Clock, SystemClock
from embedq.limits import LIMITS, Limits
from embedq.storage.connection import Durability
from embedq.storage.memory import MemoryStore
from embedq.storage.sqlite import open_store
from embedq.storage.verify import Verifier

MEMORY = ":memory:"


def open_engine(
    path: str | os.PathLike[str],
    *,
    durability: Durability = "full",
    clock: Clock | None = None,
    limits: Limits = LIMITS,
    upkeep: bool = True,
    survivors: Collection[bytes] = (),
) -> Engine:
    """Become the host of a database file and return its engine. Close it when done.

    `durability`: "full" syncs every commit (promise P1 holds with the power cut); "normal" syncs
    at checkpoints. The path ":memory:" gives a store that ends with the process, for tests.
    `upkeep=False` leaves `engine.maintenance.run_once()` to the caller. `survivors`: tokens of sessions
    that may outlive an earlier host: what they hold is kept until a server has settled it.

    Raises:
        StoreInUse: a live process is the host already.
        InsecurePermissions, NetworkFilesystem, NotAnEmbedqFile, SchemaTooNew, StoreCorrupt,
        StoreFull: why the file cannot be served; it was not changed.
    """
    clock = clock or SystemClock()
    if os.fspath(path) == MEMORY:
        engine = Engine(MemoryStore(clock), clock=clock, limits=limits)
    else:
        engine = _open_file(path, durability, clock, limits)
    if survivors:
        expect_sessions(engine, survivors)
    if upkeep:
        engine.maintenance.start()
    return engine


def _open_file(
    path: str | os.PathLike[str], durability: Durability, clock: Clock, limits: Limits
) -> Engine:
    store = open_store(path, durability=durability, clock=clock, limits=limits)
    try:
        engine = Engine(store, clock=clock, limits=limits)
    except BaseException:
        store.close(clean=False)
        raise
    previous = store.previous
    if not (store.placement.created or previous.clean or previous.same_boot):
        # The power may have failed: nobody knows what the disk kept. On the same boot the kernel
        # has everything, and SQLite's own recovery of the log is enough.
        engine.maintenance.verifier = Verifier(store)
    return engine
