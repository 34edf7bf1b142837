"""The client role: this process uses the database through a connection to its host."""

from __future__ import annotations

import _thread
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, Self

from embedq.access.location import locate
from embedq.clock import Clock, SystemClock
from embedq.errors import EmbedqError, copy_error
from embedq.ipc.routes import IN_PROCESS
from embedq.limits import Limits
from embedq.node.failed_exit import crash_settlements
from embedq.node.failover import Failover, HostHandle
from embedq.node.host import Host
from embedq.node.kept_leases import KeptLeases, lingering_hosts
from embedq.support.database_url import OUTAGE_REPORT_S
from embedq.support.preloading import DelayedLoader

if TYPE_CHECKING:
    from embedq.ipc.client.engine import RemoteEngine
    from embedq.ipc.keys import ClientKeys
    from embedq.ipc.protocol import BusyWorkers, Request, Response, WorkerExit
    from embedq.ipc.runtime_dir import HostInfo
    from embedq.node.host_preference import Candidate
    from embedq.telemetry.events import Events
    from embedq.workers.consumer.spec import ConsumerSpec

#: Seconds for which a call waits for a host. A failover of PostgreSQL takes longer.
_HOST_TIMEOUT_S: Final = 5.0
_POSTGRES_HOST_TIMEOUT_S: Final = 30.0
#: Seconds between the checks of whether the leases of an unreferenced broker have ended.
_LEASE_POLL_S: Final = 1.0


class _EndpointCheck:
    """Emits `not_served` once for each host that was not configured with the expected endpoint."""

    def __init__(self, path: str, endpoint: str | None) -> None:
        self._path = path
        self._endpoint = endpoint
        self._events: Events | None = None
        self._reported_epoch: int | None = None

    def start(self, events: Events) -> None:
        self._events = events
        self._check()

    def find_host(self) -> HostInfo | None:
        from embedq.ipc.runtime_dir import find_host  # noqa: PLC0415

        host = find_host(self._path)
        self._check()
        return host

    def _check(self) -> None:
        from embedq.storage.disk.lockfile import owner_of  # noqa: PLC0415

        if self._endpoint is None or self._events is None:
            return
        owner = owner_of(self._path)
        if owner is None or not owner.socket or owner.epoch == self._reported_epoch:
            return
        if owner.tcp not in {None, self._endpoint}:
            self._reported_epoch = owner.epoch
            host = "in another container" if owner.pid is None else f"process {owner.pid}"
            self._events.emit(
                "not_served",
                path=self._path,
                detail=f"the host ({host}) was not started with endpoint={self._endpoint!r}; "
                "stop it so that this process takes over, or give it the same setting",
            )


class _TakeoverErrors:
    """Emits `not_hosted`, but only once a minute during an outage of PostgreSQL."""

    def __init__(self, path: str, get_backend: Callable[[], RemoteEngine]) -> None:
        self._path = path
        self._get_backend = get_backend
        self._interval_s = OUTAGE_REPORT_S if locate(path).is_postgres else 0.0
        self._outage: object = None
        self._reported_at = 0.0

    def __call__(self, error: Exception) -> None:
        backend, now = self._get_backend(), SystemClock.monotonic()
        outage = backend.handshakes, type(error)
        if outage != self._outage or now - self._reported_at >= self._interval_s:
            self._outage, self._reported_at = outage, now
            detail = str(error) if isinstance(error, EmbedqError) else repr(error)
            backend.events.emit("not_hosted", path=self._path, detail=detail)


def _own_address(failover: Failover) -> HostInfo | None:
    """Return this process's working host, whose lookup in PostgreSQL can fail or be outdated."""
    host = failover.host
    return host.address if isinstance(host, Host) and locate(host.path).is_postgres else None


def _watch(host: HostHandle, failover: Failover, candidate: Candidate | None) -> None:
    """Close a host of this process when its store fails, or when a worker gets its lock."""
    if isinstance(host, Host):  # a sidecar exits by itself
        host.backend.events.on("store_failed", lambda _: failover.host_failed(host))
        if host.backend.failure is not None:
            failover.host_failed(host)
        elif candidate is not None:
            host.prefer_workers(candidate.keeps_lock, partial(failover.close_host, host))


def _on_missing(backend: RemoteEngine, failover: Failover, candidate: Candidate | None) -> None:
    is_due = candidate is None or candidate.may_take_over(
        backend.handshakes, is_handover=backend.is_handover
    )
    if is_due and not _own_address(failover):
        failover.trigger()


class Client:
    """A connection to the host, with the same interface as `Host`.

    If `shared` is true, the connection belongs to the worker process and `close` leaves it open.
    """

    def __init__(
        self, backend: RemoteEngine, failover: Failover | None = None, *, shared: bool = False
    ) -> None:
        self.backend = backend
        self.path = backend.path
        self.token = backend.token
        self._failover = failover
        self._shared = shared
        self._endpoint_check: _EndpointCheck | None = None
        self._candidate: Candidate | None = None
        self._loader = DelayedLoader()
        self._kept_leases = KeptLeases(backend)
        #: See `ConsumerManager.keep_call`.
        self.keep_call = None if shared else self._kept_leases.add

    @classmethod
    def connect(
        cls,
        path: str,
        limits: Limits,
        timeout: float,
        *,
        clock: Clock | None = None,
        keys: ClientKeys | None = None,
        start_host: Callable[[], HostHandle] | None = None,
        host: HostHandle | None = None,
        endpoint: str | None = None,
        candidate: Candidate | None = None,
    ) -> Self:
        """Connect to the host of `path`, or raise NoHost after `timeout` seconds.

        Passing `start_host` enables failover. See `Failover` for it and for `host`.
        `endpoint` is the TCP address that this process expects the host to serve. A `candidate`
        decides when this process hosts a PostgreSQL store.
        """
        from embedq.ipc.client.engine import RemoteEngine  # noqa: PLC0415  # loads asyncio

        host_timeout = _POSTGRES_HOST_TIMEOUT_S if locate(path).is_postgres else _HOST_TIMEOUT_S
        create = partial(RemoteEngine, path, clock=clock, limits=limits, host_timeout=host_timeout)
        if start_host is None:
            backend = create(keys=keys)
            backend.open(timeout)
            return cls(backend)

        def take_over() -> HostHandle:
            started = start_host()
            _watch(started, failover, candidate)
            if client is not None:  # otherwise `serve` announces it
                client._announce(started)
            return started

        client: Self | None = None
        report = _TakeoverErrors(path, lambda: backend)
        failover = Failover(take_over, SystemClock().monotonic, report, host)
        check = _EndpointCheck(path, endpoint)
        backend = create(
            find=lambda: _own_address(failover) or check.find_host(),
            on_missing=lambda: _on_missing(backend, failover, candidate),
        )
        if host is not None:
            _watch(host, failover, candidate)
        try:
            backend.open(timeout)
        except BaseException:
            failover.close()
            raise
        client = cls(backend, failover)
        client._endpoint_check, client._candidate = check, candidate
        if locate(path).is_postgres:
            backend.put_directly = client._put_directly
        return client

    def _put_directly(self, request: Request) -> Response | None:
        host = self.host
        return None if host is None else host.put_directly(self.token, request)

    @property
    def host(self) -> Host | None:
        """The host, if it runs in this process."""
        started = None if self._failover is None else self._failover.host
        return started if isinstance(started, Host) else None

    @property
    def has_started_host(self) -> bool:
        """Whether this client has started the host, in this process or as a sidecar."""
        return self._failover is not None and self._failover.host is not None

    @property
    def route(self) -> str:
        """The name of the route to the host. A worker's own sidecar counts as that worker."""
        started = None if self._failover is None else self._failover.host
        is_own_sidecar = self.backend.host_pid == getattr(started, "pid", 0)  # WorkerSidecar
        return IN_PROCESS if self.host is not None or is_own_sidecar else self.backend.route

    @property
    def wants_lock(self) -> bool:
        """Whether a host without consumers should hand its lock over to this process."""
        candidate = self._candidate
        if candidate is None or (self.host is not None and candidate.keeps_lock()):
            return False
        return candidate.wants_lock

    def set_consumers(
        self, specs: Iterable[ConsumerSpec], are_running: Callable[[], bool]
    ) -> None:
        """Prefer this process as the host of a PostgreSQL store while it has consumers."""
        if self._candidate is not None:
            self._candidate.consumers, self._candidate.has_consumers = specs, are_running

    def _announce(self, host: HostHandle | None) -> None:
        """Give this process the events of its PostgreSQL host, which the host of a file has."""
        if isinstance(host, Host) and locate(self.path).is_postgres:
            self.backend.events.own_host = host.backend.events
            host.backend.events.on("stopped", self.backend.events.dispatch_from_host)
            host.backend.announce(self.backend.events)
        elif announce := getattr(host, "announce", None):  # a worker's own sidecar
            announce(self.backend.events)

    def serve(self) -> None:
        """Announce this process's host, and report hosts that do not serve its `endpoint`."""
        self._announce(None if self._failover is None else self._failover.host)
        self._loader.start()
        if self._endpoint_check is not None:
            self._endpoint_check.start(self.backend.events)

    def serve_now(self) -> None:
        """Do nothing, because a client has no server."""

    def wait_until_served(self) -> None:
        """Return immediately, because the host has already accepted this connection."""

    def supervise(self, busy_workers: BusyWorkers) -> None:
        """Have the host keep the leases of this process's busy workers."""
        self.backend.supervise(busy_workers)

    def report_worker_exit(self, worker_exit: WorkerExit) -> None:
        """Report the exit of one of this process's workers to the host."""
        self.backend.report_worker_exit(worker_exit)

    def check_caller(self) -> None:
        """Raise UsageError in a signal handler that interrupted a request on the same thread."""
        self.backend.check_caller()

    @contextmanager
    def stop_on_failure(self, stop: Callable[[], object]) -> Iterator[None]:
        """Call `stop` if this client fails, and raise the failure when the block exits.

        A failure of the host is ignored, because failover replaces the host.
        """

        def check(_notice: object = None) -> None:
            if self.backend.failure is not None:
                stop()

        unsubscribe = self.backend.events.on("store_failed", check)
        try:
            check()
            yield
        finally:
            unsubscribe()
        if self.backend.failure is not None:
            raise copy_error(self.backend.failure)

    def fail_pulled(self, error: Exception) -> None:
        """See `Host.fail_pulled`. Only `close` waits for the host, and for a limited time."""
        backend = self.backend
        if self._shared:
            return
        for queue in list(backend.queues.values()):
            for group in queue.groups:
                if pairs := crash_settlements(group.leases.copy().values(), error, backend.limits):
                    backend.fetch(group, pairs, 0)

    def close(self) -> None:
        """Disconnect, then shut down the host if this process started one.

        Both wait in the background for the calls that keep their keys after a timeout.
        """
        is_deferred = False
        if self._failover is not None and self._failover.host is not None:
            lingering_hosts[self._host_key] = self._failover  # until `_disconnect`
        try:
            self._loader.stop()
            if not self._shared:
                is_deferred = self._kept_leases.close_later(self.backend, self._disconnect)
        finally:
            if not is_deferred:
                self._disconnect()
            elif self._failover is not None and self._failover.host is None:
                self._failover.close()

    def close_in_background(self) -> None:
        """Close once the leases have ended. A finalizer can call this: it takes no lock."""

        def start() -> None:
            with suppress(RuntimeError):
                threading.Thread(target=self._close_idle, name="embedq-close", daemon=True).start()

        # `Thread.start` takes a lock that the interrupted code may hold, and waits for the thread.
        with suppress(RuntimeError):  # The process is exiting, or cannot start a thread.
            _thread.start_new_thread(start, ())

    def _close_idle(self) -> None:
        # Closing would release the messages that the application may still settle by their ids.
        while self._has_unexpired_lease():
            time.sleep(_LEASE_POLL_S)
        if not self.has_started_host:  # It may have taken over meanwhile.
            try:
                self.close()
            except Exception:
                logging.getLogger("embedq").exception("could not close an unreferenced broker")

    def _has_unexpired_lease(self) -> bool:
        now = self.backend.monotonic()
        return any(
            lease.deadline > now
            for queue in list(self.backend.queues.values())
            for group in queue.groups
            for lease in group.leases.copy().values()
        )

    @property
    def _host_key(self) -> tuple[int, str]:
        return os.getpid(), locate(self.path).identity

    def _disconnect(self) -> None:
        if self._failover is not None and lingering_hosts.get(self._host_key) is self._failover:
            lingering_hosts.pop(self._host_key, None)
        try:
            if not self._shared:
                self.backend.close()
        finally:
            if self._failover is not None:
                self._failover.close()
