"""A process with consumers is preferred as the host of a PostgreSQL store.

A process without consumers can be short-lived, throttled, or frozen between its requests.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from embedq.app.settings import NO_ENDPOINT, Settings
from embedq.clock import SystemClock
from embedq.errors import StoreInUse
from embedq.ipc.routes import SOCKET

if TYPE_CHECKING:
    from embedq.app.failover import HostHandle
    from embedq.broker.engine import Engine
    from embedq.broker.monitoring.processes import ProcessInfo
    from embedq.ipc.host.server import Server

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
_monotonic = SystemClock.monotonic


class Candidate:
    """Decides when a process competes for the lock, and whether it asks the host for it."""

    def __init__(self, settings: Settings, start_host: Callable[[], HostHandle]) -> None:
        self._settings = settings
        self._start_host = start_host
        self.has_consumers: Callable[[], bool] = lambda: False
        #: The number of handshakes before the current absence of a host, and when that began.
        self._absence = 0, -math.inf
        self._is_handover = False
        self._unfit_until = -math.inf

    def is_preferred(self) -> bool:
        """Return whether this process competes at once, and keeps the lock."""
        settings = self._settings
        is_pinned = settings.role == "host" or has_fixed_clients(settings.endpoint, settings.keys)
        return is_pinned or self.has_consumers()

    @property
    def wants_lock(self) -> bool:
        """Whether a host without consumers should hand the lock over to this process."""
        return self.has_consumers() and _monotonic() >= self._unfit_until

    def may_take_over(self, handshakes: int, *, is_handover: bool) -> bool:
        """Return whether to try the lock now. Call this repeatedly while there is no host."""
        if self._absence[0] != handshakes:
            self._absence = handshakes, _monotonic()
        self._is_handover = is_handover
        delay_s = HANDOVER_DELAY_S if is_handover else PRODUCER_DELAY_S
        return self.is_preferred() or _monotonic() >= self._absence[1] + delay_s

    def take_over(self) -> HostHandle:
        """Start a host. Raises StoreInUse if another process is faster."""
        from embedq.ipc.host.router import can_bind  # noqa: PLC0415  # imports zmq

        endpoint = self._settings.endpoint
        if has_fixed_clients(endpoint, self._settings.keys) and not can_bind(str(endpoint)):
            self._stop_asking(f"it cannot listen on {endpoint}")
            time.sleep(UNBOUND_DELAY_S)  # if no other process takes over, this one can still serve
        try:
            return self._start_host()
        except Exception as error:
            if self._is_handover and not isinstance(error, StoreInUse):
                self._stop_asking(f"it could not become the host: {error}")
            raise

    def _stop_asking(self, reason: str) -> None:
        if self.wants_lock:
            text = "this worker does not ask for the host's lock for %d minutes, because %s"
            _log.warning(text, _UNFIT_S // 60, reason)
        self._unfit_until = _monotonic() + _UNFIT_S


class Handover:
    """Ends a host once a worker has asked for the lock for `STABLE_S`, unless it `keeps_lock`.

    `close` is called once, on the server's thread, and must close the host on another thread.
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
        self._registry.on_report = self._on_report

    def _on_report(self, worker: ProcessInfo) -> None:
        if not worker.wants_lock:
            return
        now, asking = _monotonic(), self._asking.copy()  # reports arrive on several threads
        since = asking.get(worker.session, now)
        sessions = {each.id for each in self._registry.client_sessions()}
        self._asking = {key: asking[key] for key in sessions & asking.keys()}
        self._asking[worker.session] = since
        if now - since >= STABLE_S and not self._keeps_lock():
            self._registry.on_report = lambda _: None
            _log.info(
                "handing the host's lock over to the worker process %d on %s",
                worker.pid,
                worker.hostname,
            )
            self._server.prepare_handover(self._close)


def has_fixed_clients(endpoint: str | None, keys: str | None) -> bool:
    """Return whether a host admits clients with a `tcp://` path, which cannot find another one."""
    return keys is not None and endpoint not in {None, NO_ENDPOINT}


def serves_local_worker(engine: Engine) -> bool:
    """Return whether a process with consumers is on the machine of a sidecar."""
    processes = engine.process_registry.processes()
    return any(each.consumers and each.route == SOCKET.name for each in processes)
