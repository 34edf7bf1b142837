"""The client role: this process uses the database through a connection to its host."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Self

from embedq.app.failover import Failover, HostHandle
from embedq.clock import Clock, SystemClock
from embedq.errors import EmbedqError
from embedq.limits import Limits

if TYPE_CHECKING:
    from embedq.ipc.client.engine import RemoteEngine
    from embedq.ipc.keys import ClientKeys
    from embedq.ipc.protocol import WorkerExit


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
    ) -> Self:
        """Connect to the host of `path`, or raise NoHost after `timeout` seconds.

        Passing `start_host` enables failover. See `Failover` for it and for `host`.
        """
        from embedq.ipc.client.engine import RemoteEngine  # noqa: PLC0415  # loads asyncio

        if start_host is None:
            backend = RemoteEngine(path, keys=keys, clock=clock, limits=limits)
            backend.open(timeout)
            return cls(backend)

        def report(error: Exception) -> None:
            detail = str(error) if isinstance(error, EmbedqError) else repr(error)
            backend.events.emit("not_hosted", path=path, detail=detail)

        failover = Failover(start_host, SystemClock().monotonic, report, host)
        backend = RemoteEngine(path, clock=clock, limits=limits, on_missing=failover.trigger)
        try:
            backend.open(timeout)
        except BaseException:
            failover.close()
            raise
        return cls(backend, failover)

    def serve(self) -> None:
        """Do nothing, because a client has no server."""

    def wait_until_served(self) -> None:
        """Return immediately, because the host has already accepted this connection."""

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
            raise self.backend.failure

    def close(self) -> None:
        """Disconnect, then shut down the host if this process started one."""
        try:
            if not self._shared:
                self.backend.close()
        finally:
            if self._failover is not None:
                self._failover.close()
