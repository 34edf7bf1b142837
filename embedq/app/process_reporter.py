"""Reporting of a running broker's consumers and listeners to the host."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import PurePath
from typing import TYPE_CHECKING

from embedq.broker.features import Feature
from embedq.broker.monitoring.processes import (
    REPORT_INTERVAL_S,
    ConsumerInfo,
    ListenerInfo,
    ProcessInfo,
)
from embedq.errors import EmbedqError
from embedq.version import __version__

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.net.listener import ListenerStats
    from embedq.workers.manager import ConsumerManager
    from embedq.workers.spec import ConsumerSpec

#: Shutdown waits this long for the final report. If it is lost, the previous report expires.
_STOP_TIMEOUT_S = 0.1


class ProcessReporter:
    """A background service that lists this process in `Admin.processes`."""

    def __init__(
        self,
        backend: Backend,
        manager: ConsumerManager,
        listeners: Callable[[], Iterable[ListenerStats]],
    ) -> None:
        self._backend = backend
        self._manager = manager
        self._listeners = listeners
        self._started_ms = backend.now_ms()
        engine = backend.local_engine
        self._registry = None if engine is None else engine.process_registry
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="embedq-report", daemon=True)

    def start(self) -> None:
        """Register with a local engine, or start sending reports to a remote one."""
        if self._registry is None:
            self._thread.start()
        else:
            self._registry.describe_host = self._describe

    def stop(self) -> None:
        """Remove this process from the list."""
        self._stopping.set()
        if self._registry is not None:
            self._registry.describe_host = None
        elif self._thread.is_alive():
            self._thread.join(_STOP_TIMEOUT_S)

    def _run(self) -> None:
        key = os.urandom(8).hex()
        reported = False
        while not self._stopping.is_set():
            info = self._describe()
            if (info.consumers or info.listeners) and self._backend.supports(Feature.MONITORING):
                with suppress(EmbedqError):  # a failover is in progress
                    self._backend.admin.report_process(key, info)
                    reported = True
            self._stopping.wait(REPORT_INTERVAL_S)
        if reported:
            with suppress(EmbedqError):
                self._backend.admin.report_process(key, None)

    def _describe(self) -> ProcessInfo:
        # A redefined consumer replaces the earlier pool, which stays in the manager's list.
        pools = {
            (pool.spec.queue, pool.spec.group, pool.spec.name, pool.spec.ordinal): pool
            for pool in list(self._manager.pools)
        }
        return ProcessInfo(
            pid=os.getpid(),
            hostname=os.uname().nodename,
            program=_program(),
            version=__version__,
            started_ms=self._started_ms,
            consumers=tuple(
                ConsumerInfo(
                    name=pool.spec.name,
                    queue=pool.spec.queue,
                    group=pool.spec.group,
                    pool=_pool_kind(pool.spec),
                    concurrency=pool.spec.concurrency,
                    running=pool.running,
                    stuck=pool.stuck,
                    pids=tuple(getattr(pool, "pids", ())),
                    jobs=pool.spec.jobs,
                )
                for pool in pools.values()
            ),
            listeners=tuple(
                ListenerInfo(
                    url=stats.url,
                    connections=stats.connections,
                    accepted=stats.accepted,
                    refused=sum(stats.refused.values()),
                    bytes_in=stats.bytes_in,
                    bytes_out=stats.bytes_out,
                )
                for stats in self._listeners()
            ),
        )


def _pool_kind(spec: ConsumerSpec) -> str:
    if spec.uses_processes:
        return "process"
    return "async" if spec.signature.is_async else "thread"


def _program() -> str:
    """Return the script or package name. Arguments are omitted because they may hold secrets."""
    script = PurePath(sys.argv[0] if sys.argv else "")
    name = script.parent.name if script.name == "__main__.py" else script.name
    return "python" if name in {"", "-", "-c"} else name.encode(errors="replace").decode()
