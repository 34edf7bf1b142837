"""Reporting of a running broker's consumers and listeners to the host."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import PurePath
from typing import TYPE_CHECKING, cast

from msgspec.structs import replace

from embedq.broker.monitoring.processes import (
    LISTED_MAX,
    REPORT_INTERVAL_S,
    ConsumerInfo,
    ListenerInfo,
    ProcessInfo,
    ProcessRegistry,
)
from embedq.errors import EmbedqError
from embedq.platform.processes import host_name
from embedq.version import __version__
from embedq.workers.services import Service, ServiceFactory, ServiceThread

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.ipc.client.engine import RemoteEngine
    from embedq.net.listener import ListenerStats
    from embedq.node.roles import Node
    from embedq.workers.manager import ConsumerManager
    from embedq.workers.pools.process_pool import ProcessPool
    from embedq.workers.pools.task_pool import TaskPool
    from embedq.workers.pools.thread_pool import ThreadPool

#: Shutdown waits this long for the final report. If it is lost, the previous report expires.
_STOP_TIMEOUT_S = 0.1


@dataclass(eq=False, repr=False)
class ProcessReporter(ServiceFactory):
    """Lists this process in `Admin.processes` during one run of the broker."""

    _node: Node
    _manager: ConsumerManager
    _listeners: Callable[[], Iterable[ListenerStats]]
    _started_ms: int = 0

    def create_service(self, backend: Backend) -> Service:
        """Return a registration with a local engine, or a thread that reports to a remote one."""
        self._started_ms = backend.now_ms()
        if (engine := backend.local_engine) is not None:
            return _Registration(engine.process_registry, self._describe)
        run = partial(self._run, backend)
        return ServiceThread("embedq-report", run, stop_timeout_s=_STOP_TIMEOUT_S)

    def _run(self, backend: Backend, thread: ServiceThread) -> None:
        key = os.urandom(8).hex()
        reported = False
        while not thread.stopped:
            info = replace(self._describe(), session=cast("RemoteEngine", backend).session)
            if info.consumers or info.listeners:
                with suppress(EmbedqError):  # a failover is in progress
                    backend.admin.report_process(key, info)
                    reported = True
            if info.route == self._node.route:  # otherwise the report has waited for a new host
                thread.sleep(REPORT_INTERVAL_S)
        if reported:
            with suppress(EmbedqError):
                backend.admin.report_process(key, None)

    def _describe(self) -> ProcessInfo:
        # A redefined consumer replaces the earlier pool, which stays in the manager's list.
        pools: dict[object, list[ThreadPool | TaskPool | ProcessPool]] = {}
        for pool in list(self._manager.pools):
            spec = pool.spec
            pools.setdefault((spec.queue, spec.group, spec.name, spec.ordinal), []).append(pool)
        return ProcessInfo(
            pid=os.getpid(),
            hostname=host_name(),
            program=_program(),
            version=__version__,
            started_ms=self._started_ms,
            route=self._node.route,
            wants_lock=self._node.wants_lock,
            consumers=tuple(map(_consumer_info, pools.values())),
            listeners=tuple(
                ListenerInfo(
                    url=stats.url,
                    connections=stats.connections,
                    accepted=stats.accepted,
                    refused=sum(stats.refused.values()),
                    bytes_in=stats.bytes_in,
                    bytes_out=stats.bytes_out,
                    failed_logins=stats.refused.get("login", 0),
                    closed=dict(stats.closed),
                )
                for stats in self._listeners()
            ),
        )


@dataclass(frozen=True, slots=True)
class _Registration:
    registry: ProcessRegistry
    describe: Callable[[], ProcessInfo]

    def start(self) -> None:
        self.registry.describe_host = self.describe

    def stop(self) -> None:
        self.registry.describe_host = None


def _consumer_info(pools: Sequence[ThreadPool | TaskPool | ProcessPool]) -> ConsumerInfo:
    """Describe the last pool of a consumer, and the stuck calls of all its pools."""
    pool = pools[-1]
    stuck = [call for each in pools for call in each.stuck_calls()]
    errors: list[str] = getattr(pool, "start_errors", list)()
    return ConsumerInfo(
        name=pool.spec.name,
        queue=pool.spec.queue,
        group=pool.spec.group,
        pool=pool.spec.pool_kind,
        concurrency=getattr(pool, "size", pool.spec.pool_options.concurrency),
        running=pool.running,
        stuck=len(stuck),
        pids=tuple(getattr(pool, "pids", ())),
        jobs=pool.spec.jobs,
        calls=() if pool.spec.jobs is None else (*pool.running_calls()[:LISTED_MAX],),
        stuck_calls=tuple(stuck[:LISTED_MAX]),
        failed_workers=len(errors),
        start_error=errors[0] if errors else "",
    )


def _program() -> str:
    """Return the script or package name. Arguments are omitted because they may hold secrets."""
    script = PurePath(sys.argv[0] if sys.argv else "")
    name = script.parent.name if script.name == "__main__.py" else script.name
    return "python" if name in {"", "-", "-c"} else name.encode(errors="replace").decode()
