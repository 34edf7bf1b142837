"""Fit process pools into the limit of open files."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from embedq.broker.backend import Backend
from embedq.errors import EmbedqError, StoreFailed
from embedq.storage.disk import descriptors
from embedq.workers.consumer.spec import ConsumerSpec

if TYPE_CHECKING:
    from embedq.workers.pools.process_pool import ProcessPool

_log = logging.getLogger("embedq")

# Descriptors on Linux. macOS needs fewer, because it has no pidfds.
_PER_POOL: Final = 3
_PER_WORKER: Final = 5
#: The host's connection to a worker, and its pidfd.
_PER_SESSION: Final = 2
#: The shared memory and the resource tracker of `multiprocessing`.
_PER_PROCESS: Final = 3
_IPC_SERVER: Final = 13
#: A host with fewer free descriptors stops accepting connections.
_HOST_FREE: Final = 12
#: Enough for that, and to spawn or recycle a worker, or to reconnect to a host.
_FREE: Final = 24
_SETTINGS: Final = "(ulimit -Hn, LimitNOFILE=, --ulimit nofile=)"


def fit_process_pools(
    specs: Iterable[ConsumerSpec], backend: Backend, wait_until_served: Callable[[], object]
) -> dict[ConsumerSpec, int]:
    """Raise the soft limit as far as the process pools that are about to start need it.

    If the hard limit is too low, return the number of workers that each pool should start, which
    is at least one. Otherwise the result is empty.
    """
    sizes = {each: each.pool_options.concurrency for each in specs if each.uses_processes}
    if not sizes:
        return {}
    per_worker, for_server = _PER_WORKER, 0
    if backend.local_engine is not None:  # this process is the host
        per_worker += _PER_SESSION
        for_server = _IPC_SERVER
    workers = sum(sizes.values())
    reserved = _PER_PROCESS + _PER_POOL * len(sizes) + per_worker * _unstarted_workers()
    rest = reserved + per_worker * workers + _FREE
    needed = descriptors.count_open() + for_server + rest
    if (limit := descriptors.raise_limit(needed)) >= needed:
        return {}
    wait_until_served()  # The server gets its descriptors first, and they can be counted.
    used = descriptors.count_open()
    fitting = max(len(sizes), (limit - used - reserved - _FREE) // per_worker)
    for _ in range(workers - fitting):
        sizes[max(sizes, key=sizes.__getitem__)] -= 1
    if fitting < workers:
        _log.warning(
            "the process pools need %d open files for %d workers, but this process cannot raise "
            "its limit above %d, so it starts fewer workers (%s); raise the hard limit to %d or "
            "more %s",
            used + rest,
            workers,
            limit,
            ", ".join(f"{size} for {spec.name}" for spec, size in sizes.items()),
            needed,
            _SETTINGS,
        )
    return sizes


def check_pools_can_run(pools: Sequence[ProcessPool], backend: Backend) -> None:
    """Raise StoreFailed if pools that have just started have too few descriptors for any job."""
    if all([each.lacks_descriptors() for each in pools]):  # noqa: C419  # waits for every pool
        problem = "no worker process can be spawned"
    elif backend.local_engine is not None and (
        descriptors.count_free() < _HOST_FREE or not _is_served(backend)
    ):
        problem = "the host cannot accept connections from its worker processes"
    else:
        return
    workers = sum(each.spec.pool_options.concurrency for each in pools)
    needed = descriptors.count_open() + _IPC_SERVER + _FREE + _PER_POOL * len(pools)
    needed += (_PER_WORKER + _PER_SESSION) * workers
    raise StoreFailed(
        f"the limit of open files is too low for the process pools: {problem}",
        hint=f"raise the hard limit to {needed} or more {_SETTINGS}",
    )


def _unstarted_workers() -> int:
    """Return the number of workers that the earlier pools of all brokers have yet to spawn."""
    from embedq.workers.pools.process_pool import _pools, _pools_lock  # noqa: PLC0415  # slow to import

    with _pools_lock:
        running = [each for each in _pools if not each.ended]
    return sum(max(0, each.size - len(each.pids)) for each in running)


def _is_served(backend: Backend) -> bool:
    from embedq.ipc.runtime_dir import find_host  # noqa: PLC0415  # lazy import

    try:
        return find_host(backend.path) is not None
    except EmbedqError:
        return True  # An unknown state is no reason to refuse.
