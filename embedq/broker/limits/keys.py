"""The exchange in which workers compute the limit keys and costs that producers did not store.

The calls are not leased for it, so the exchange costs no attempt and counts against no rate. The
limiter keeps the results in memory only, and requests them again after a retry or a failover. The
stored keys serve only the filters of job lists.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from embedq.broker.core import Core, StoreOnlyTask
from embedq.broker.jobs.waiting import WAIT_MAX_S
from embedq.broker.limits.limiter import Computed, Limiter
from embedq.broker.limits.options import KEY_HEADER, headers_in
from embedq.broker.state import GroupState
from embedq.errors import StorageError
from embedq.storage.ops.limit_keys import SaveLimitKeys
from embedq.storage.read import limits as limit_queries

_RESPONSE_BYTES: Final = 1 << 20


def exchange_keys(
    engine: Core, group: GroupState, keys: Mapping[int, tuple[str, int]]
) -> dict[int, tuple[int, bytes]]:
    """Implement `Admin.limit_keys_exchange`."""

    def exchange() -> list[int]:
        limiter = group.index.limiter
        if not isinstance(limiter, Limiter):
            return []
        if keys:
            limiter.set_keys({seq: Computed(*each) for seq, each in keys.items()})
            group.waiters.wake()
            group.queue.joiners.wake_all()
        limiter.expect_keys()
        return limiter.key_requests()

    if computed := {seq: key for seq, (key, _) in keys.items() if key}:
        with suppress(StorageError):  # jobs must run without them
            _store_keys(engine, computed)
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        seqs = engine.writer.change(exchange)
    return engine.store.query(lambda db: limit_queries.bodies_of(db, seqs, _RESPONSE_BYTES))


def _store_keys(engine: Core, computed: Mapping[int, str]) -> None:
    """Store the keys of the calls that have none in a header. The others lacked only a cost."""
    stored = engine.store.query(lambda db: limit_queries.headers_of(db, list(computed), ()))
    explicit = {seq for seq, (encoded, _) in stored.items() if KEY_HEADER in headers_in(encoded)}
    if missing := {seq: key for seq, key in computed.items() if seq not in explicit}:
        engine.writer.run(StoreOnlyTask(SaveLimitKeys(missing)))


def wait_for_requests(engine: Core, group: GroupState, timeout: float) -> None:
    """Block until keys are needed or `timeout` seconds of real time have passed."""
    needed = threading.Event()
    with engine.limit_key_waiters.watch(group.id, needed.set):
        if not _needs_keys(engine, group):
            needed.wait(min(timeout, WAIT_MAX_S))


async def await_requests(engine: Core, group: GroupState, timeout: float) -> None:
    """Async variant of `wait_for_requests`."""
    import asyncio  # noqa: PLC0415  # lazy import

    from embedq.broker.aio import current_bridge  # noqa: PLC0415  # loads asyncio

    loop, bridge = current_bridge()
    needed: asyncio.Future[None] = loop.create_future()
    with engine.limit_key_waiters.watch(group.id, partial(bridge.resolve, needed)):
        if not await asyncio.to_thread(_needs_keys, engine, group):
            await asyncio.wait([needed], timeout=min(timeout, WAIT_MAX_S))


def _needs_keys(engine: Core, group: GroupState) -> bool:
    with engine.writer.entry, engine.writer.lock:
        limiter = group.index.limiter
        return isinstance(limiter, Limiter) and limiter.needs_keys
