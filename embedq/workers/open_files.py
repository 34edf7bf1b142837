"""Fit process pools into the limit of open files."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from embedq.broker.backend import Backend
from embedq.errors import EmbedqError, StoreFailed
from embedq.platform.open_files import count_open_files
from embedq.storage.disk import descriptors
from embedq.workers.spec import ConsumerSpec

_log = logging.getLogger("embedq")

# Descriptors on Linux. macOS needs fewer, because it has no pidfds.
_PER_POOL: Final = 3
_PER_WORKER: Final = 5
#: The host's connection to a worker, and its pidfd.
_PER_SESSION: Final = 2
#: The shared memory and the resource tracker of `multiprocessing`.
_PER_PROCESS: Final = 3
_IPC_SERVER: Final = 13
#: The child's ends of the pipes, which are open while a worker is spawned.
_SPAWN: Final = 4
#: A host with fewer free descriptors stops accepting connections.
_HOST_FREE: Final = 12
#: Enough for both, and to reconnect to a host, or to recycle a worker.
_FREE: Final = 24


def fit_process_pools(specs: Iterable[ConsumerSpec], backend: Backend) -> None:
    """Raise the soft limit as far as the process pools that are about to start need it.

    If the hard limit is too low, reduce their `concurrency`. Raises StoreFailed if it does not
    allow one worker for each pool.
    """
    pools = [each for each in specs if each.uses_processes]
    if not pools:
        return
    is_host = backend.local_engine is not None
    per_worker = _PER_WORKER + _PER_SESSION * is_host
    workers = sum(each.concurrency for each in pools)
    reserved = _PER_PROCESS + _PER_POOL * len(pools) + per_worker * _unstarted_workers()
    used = count_open_files() + reserved + _IPC_SERVER * is_host
    needed = used + per_worker * workers + _FREE
    limit = descriptors.raise_limit(needed)
    if limit >= needed:
        return
    if is_host and _is_served(backend):  # The server starts in the background, so count again.
        used = count_open_files() + reserved
    problem = (
        f"the process pools need {needed} open files for {workers} workers, but this process "
        f"cannot raise its limit above {limit}"
    )
    hint = f"raise the hard limit to {needed} or more (ulimit -Hn, LimitNOFILE=, --ulimit nofile=)"
    if used + per_worker * len(pools) + _SPAWN + _HOST_FREE * is_host > limit:
        raise StoreFailed(f"{problem}, which is too low for one worker in each pool", hint=hint)
    fitting = max(len(pools), (limit - used - _FREE) // per_worker)
    for _ in range(workers - fitting):
        max(pools, key=lambda each: each.concurrency).concurrency -= 1
    if fitting < workers:
        sizes = ", ".join(f"{each.concurrency} for {each.name}" for each in pools)
        _log.warning("%s, so it starts fewer workers (%s); %s", problem, sizes, hint)


def _unstarted_workers() -> int:
    """Return the number of workers that the earlier pools of all brokers have yet to spawn."""
    from embedq.workers.process_pool import _pools, _pools_lock  # noqa: PLC0415  # slow to import

    with _pools_lock:
        running = [each for each in _pools if not each.ended]
    return sum(max(0, each.spec.concurrency - len(each.pids)) for each in running)


def _is_served(backend: Backend) -> bool:
    from embedq.ipc.runtime_dir import find_host  # noqa: PLC0415  # lazy import

    with suppress(EmbedqError):
        return find_host(backend.path) is not None
    return False
