"""A process with consumers is preferred as the host of a PostgreSQL store.

A process without consumers can be short-lived, throttled, or frozen between its requests. A
worker hosts through its own sidecar, because a handler that holds the GIL would stall the host.
"""

from __future__ import annotations

import logging
import math
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from embedq.broker.redaction.redaction import Patterns
from embedq.clock import Clock, SystemClock
from embedq.errors import EmbedqError, StoreInUse
from embedq.node.settings import NO_ENDPOINT, Settings
from embedq.support.locks import new_lock

if TYPE_CHECKING:
    from embedq.broker.engine import Engine
    from embedq.broker.monitoring.processes import ProcessInfo
    from embedq.ipc.host.server import Server
    from embedq.node.failover import HostHandle
    from embedq.workers.consumer.spec import ConsumerSpec

_log = logging.getLogger("embedq")

#: A worker gets the lock at its first report after this many seconds. One that exits or crashes
#: sooner causes no change of host.
STABLE_S = 3.0
#: How long a process without consumers leaves the lock to the workers after the host has ended,
#: and after the host has handed it over.
PRODUCER_DELAY_S = 1.0
HANDOVER_DELAY_S = 5.0
#: The delay of a process that cannot listen for its clients with keys.
UNBOUND_DELAY_S = 2.0
#: How long a worker that could not become a working host does not ask for the lock again.
_UNFIT_S: Final = 300.0
#: How long a host keeps the lock after a handover that has missed its deadline.
RETRY_S = 30.0
#: A process whose reports pause for this long could not reconnect in time to keep its leases.
_STALL_S: Final = 4.0
_monotonic = SystemClock.monotonic
#: The paths for which `prefer_sidecar` is active.
_sidecar_paths: set[str] = set()


@contextmanager
def prefer_sidecar(path: str, consumers: Iterable[ConsumerSpec]) -> Iterator[None]:
    """Host a PostgreSQL store through a sidecar from the start, if this process runs handlers."""
    if not all(spec.uses_processes for spec in consumers):
        _sidecar_paths.add(path)
    try:
        yield
    finally:
        _sidecar_paths.discard(path)


class Candidate:
    """Decides when a process competes for the lock, and whether it asks the host for it.

    `start_host` starts this process's own sidecar if it is called with `in_sidecar=True`.
    """

    def __init__(
        self, settings: Settings, start_host: Callable[..., HostHandle], clock: Clock | None = None
    ) -> None:
        self._settings = settings
        self._start_host = start_host
        self._can_use_sidecar = settings.sidecar or (
            settings.sources["sidecar"] == "default"
            and settings.role == "auto"
            and isinstance(settings.redact, Patterns | None)
            and isinstance(clock, SystemClock | None)
            and not getattr(sys, "frozen", False)
        )
        has_keys = has_fixed_clients(settings.endpoint, settings.keys)
        self._is_pinned = settings.role == "host" or has_keys
        self.consumers: Iterable[ConsumerSpec] = ()
        self.has_consumers: Callable[[], bool] = lambda: False
        #: The number of handshakes before the current absence of a host, and when that began.
        self._absence = 0, -math.inf
        self._is_handover = False
        self._unfit_until = self._keeps_until = -math.inf

    def keeps_lock(self) -> bool:
        """Return whether a host in this process refuses a handover."""
        if self._is_pinned or _monotonic() < self._keeps_until:
            return True
        # The application can open the database before `prefer_sidecar` is active.
        moves_to_sidecar = self.wants_lock and self._settings.path in _sidecar_paths
        return self.has_consumers() and not moves_to_sidecar

    @property
    def wants_lock(self) -> bool:
        """Whether a host without consumers should hand the lock over to this process."""
        return self._can_use_sidecar and self.has_consumers() and _monotonic() >= self._unfit_until

    def may_take_over(self, handshakes: int, *, is_handover: bool) -> bool:
        """Return whether to try the lock now. Call this repeatedly while there is no host."""
        if self._absence[0] != handshakes:
            self._absence = handshakes, _monotonic()
        self._is_handover = is_handover
        delay_s = HANDOVER_DELAY_S if is_handover else PRODUCER_DELAY_S
        is_preferred = self.wants_lock if is_handover else self.has_consumers()
        return self._is_pinned or is_preferred or _monotonic() >= self._absence[1] + delay_s

    def take_over(self) -> HostHandle:
        """Start a host. Raises StoreInUse if another process is faster."""
        from embedq.ipc.host.router import can_bind  # noqa: PLC0415  # imports zmq

        endpoint = self._settings.endpoint
        if has_fixed_clients(endpoint, self._settings.keys) and not can_bind(str(endpoint)):
            self._stop_asking(f"it cannot listen on {endpoint}")
            time.sleep(UNBOUND_DELAY_S)  # if no other process takes over, this one can still serve
        if self._is_handover and not self.wants_lock:  # no worker has taken the lock in time
            self._keeps_until = _monotonic() + RETRY_S
        try:
            return self.start_host()
        except Exception as error:
            if self._is_handover and not isinstance(error, StoreInUse):
                self._stop_asking(f"it could not become the host: {error}")
            raise

    def start_host(self) -> HostHandle:
        """Start a host. It is a sidecar in a handover, or in a worker that is not stopping."""
        from embedq.storage.postgres.election import reserve  # noqa: PLC0415  # lazy import

        path, is_recipient = self._settings.path, self._is_handover and self.wants_lock
        runs_handlers = not all(spec.uses_processes for spec in self.consumers)
        is_worker = self.has_consumers() if runs_handlers else path in _sidecar_paths
        if self._settings.sidecar or not ((is_recipient or is_worker) and self._can_use_sidecar):
            return self._start_host()
        with reserve(path):  # This raises during an outage, without a fallback.
            try:
                return self._start_host(in_sidecar=True)
            except EmbedqError as error:
                if is_recipient or isinstance(error, StoreInUse):
                    raise
                reason = str(error)
        host, self._can_use_sidecar = self._start_host(), False
        _log.warning("hosting in this process, because its sidecar failed: %s", reason)
        return host

    def _stop_asking(self, reason: str) -> None:
        if self.wants_lock:
            text = "this worker does not ask for the host's lock for %d minutes, because %s"
            _log.warning(text, _UNFIT_S // 60, reason)
        self._unfit_until = _monotonic() + _UNFIT_S


class Handover:
    """Ends a host once a worker has asked for the lock for `STABLE_S`, unless it `keeps_lock`.

    `close` is called once, on the server's thread, and must close the host on another thread.
    If running calls delay the handover for too long, it is tried again after `RETRY_S`.
    """

    def __init__(
        self,
        engine: Engine,
        server: Server,
        keeps_lock: Callable[[], bool],
        close: Callable[[], object],
    ) -> None:
        self._server = server
        self._keeps_lock = keeps_lock
        self._close = close
        self._registry = engine.process_registry
        #: Since when each worker's session has been asking.
        self._asking: dict[int, float] = {}
        #: The time and content of each session's latest report, which does not expire.
        self.reports: dict[int, tuple[float, ProcessInfo]] = {}
        self._retry_at = -math.inf
        self._lock = new_lock()
        self._registry.on_report = self._on_report

    def _on_report(self, worker: ProcessInfo) -> None:
        with self._lock:  # reports arrive on several threads
            now, sessions = _monotonic(), {each.id for each in self._registry.client_sessions()}
            self.reports = {key: self.reports[key] for key in sessions & self.reports.keys()}
            if any(now - at > _STALL_S for at, each in self.reports.values() if each.consumers):
                sessions.clear()  # every worker must ask for `STABLE_S` again
            self._asking = {key: self._asking[key] for key in sessions & self._asking.keys()}
            self.reports[worker.session] = now, worker
            if not worker.wants_lock:
                return
            since = self._asking.setdefault(worker.session, now)
            if now < max(since + STABLE_S, self._retry_at) or self._keeps_lock():
                return
            self._retry_at = now + RETRY_S
            _log.info(
                "handing the host's lock over to the worker process %d on %s",
                worker.pid,
                worker.hostname,
            )
            self._server.prepare_handover(self._close)


def has_fixed_clients(endpoint: str | None, keys: str | None) -> bool:
    """Return whether a host admits clients with a `tcp://` path, which cannot find another one."""
    return keys is not None and endpoint not in {None, NO_ENDPOINT}
