"""The host role: this process owns the database and serves it to clients over IPC."""

from __future__ import annotations

import operator
import os
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from embedq.access.location import locate
from embedq.clock import Clock
from embedq.errors import EmbedqError, StoreClosed, copy_error
from embedq.ipc.routes import IN_PROCESS
from embedq.limits import Limits
from embedq.node.failed_exit import crash_settlements
from embedq.node.host_preference import Handover
from embedq.node.kept_leases import KeptLeases, close_lingering_host
from embedq.node.settings import NO_ENDPOINT, Durability, Settings
from embedq.storage.disk import descriptors
from embedq.support.fork import finish_before_fork
from embedq.support.preloading import DelayedLoader

# The engine and the server are imported on demand: clients need neither, and the server loads
# asyncio and ZeroMQ.
if TYPE_CHECKING:
    from embedq.broker.engine import Engine
    from embedq.broker.redaction.redaction import Redact
    from embedq.broker.state import Lease
    from embedq.ipc.host.progress_recovery import Postpone
    from embedq.ipc.host.router import TcpConfig
    from embedq.ipc.host.server import Server
    from embedq.ipc.protocol import BusyWorkers, Request, Response, WorkerExit
    from embedq.ipc.runtime_dir import HostInfo
    from embedq.storage.postgres.store import PostgresStore
    from embedq.storage.retained_memory import RetainedMemoryStore
    from embedq.workers.calling.invocation import KeepCall

#: How long a host without consumers waits before it starts its IPC server. Loading asyncio and
#: ZeroMQ would otherwise add a third to the run time of a script that puts a message and exits.
SERVE_DELAY_S: Final = 0.1
#: The delay is extended while fewer descriptors are free than the server needs.
_SERVER_DESCRIPTORS: Final = 24


def open_server(
    path: str,
    *,
    durability: Durability,
    limits: Limits,
    endpoint: str | None,
    keys: str | None,
    public_endpoint: str | None = None,
    clock: Clock | None = None,
    redact: Redact | None = None,
    on_empty: Callable[[bool], None] = lambda _: None,
    postpone: Postpone = operator.call,
) -> tuple[Engine, Server]:
    """Open the engine and create its IPC server without starting it.

    `redact` is applied to the previous host's crash report. Raises StoreInUse if the database
    already has a host.
    """
    from embedq.ipc.host.server import Server  # noqa: PLC0415

    tcp = None if endpoint == NO_ENDPOINT else _tcp_config(endpoint, keys)
    engine = _open_engine(path, durability, limits, clock, redact, postpone=postpone)
    try:
        if locate(path).is_postgres and endpoint != NO_ENDPOINT:
            store = cast("PostgresStore", engine.store)
            tcp = _published_tcp_config(store, endpoint, public_endpoint, tcp)
        return engine, Server(engine, path, tcp=tcp, on_empty=on_empty)
    except BaseException:
        engine.close()  # otherwise the file lock would block every other process
        raise


def _open_engine(
    path: str,
    durability: Durability,
    limits: Limits,
    clock: Clock | None,
    redact: Redact | None,
    *,
    postpone: Postpone,
) -> Engine:
    from embedq.broker.host import open_engine  # noqa: PLC0415
    from embedq.ipc.host.progress_recovery import recover_progress  # noqa: PLC0415
    from embedq.ipc.runtime_dir import previous_sessions  # noqa: PLC0415

    engine = open_engine(
        path,
        durability=durability,
        clock=clock,
        limits=limits,
        maintenance=False,
        survivors=previous_sessions(path),
    )
    try:
        recover_progress(engine, redact, postpone=postpone)
        engine.maintenance.start()
    except BaseException:
        engine.close()
        raise
    return engine


def _may_be_short_script(settings: Settings) -> bool:
    """Return whether the server's modules are not loaded yet, and no client expects a server."""
    from embedq.ipc.runtime_dir import find_host, previous_sessions  # noqa: PLC0415

    # uWSGI forks without Python's hooks, so it would not wait for imports in another thread.
    if "asyncio" in sys.modules or "uwsgi" in sys.modules or settings.tcp_endpoint is not None:
        return False
    if settings.location.is_postgres:
        return False
    # If the sessions have a host, this process will become a client.
    return not previous_sessions(settings.path) or find_host(settings.path) is not None


def _tcp_config(endpoint: str | None, keys: str | None) -> TcpConfig | None:
    if endpoint is None or keys is None:
        return None
    from embedq.ipc.host.router import TcpConfig  # noqa: PLC0415
    from embedq.ipc.keys import host_keys  # noqa: PLC0415

    return TcpConfig(endpoint, host_keys(keys))


def _published_tcp_config(
    store: PostgresStore, endpoint: str | None, public: str | None, configured: TcpConfig | None
) -> TcpConfig:
    """Return an endpoint that accepts the key in the database, and any `configured` keys."""
    from embedq.ipc import keys, published_host  # noqa: PLC0415
    from embedq.ipc.host.router import TcpConfig  # noqa: PLC0415

    keys.check_curve()
    pair = keys.pair_of(os.urandom(32)) if configured is None else configured.keys.pair
    clients = None if configured is None else configured.keys.clients
    store.public_key = pair.public
    step_down = partial(store.step_down, hint=published_host.BIND_HINT)
    return TcpConfig(
        endpoint or published_host.default_endpoint(store.local_address),
        keys.HostKeys(pair, clients, keys.pair_of(store.client_secret).public),
        lambda bound: public or published_host.published_endpoint(bound, store.local_address),
        # Only the clients that have keys instead of the URL cannot go through the database.
        (lambda _: None) if configured is None else step_down,
        published_host.BIND_HINT,
    )


class Host:
    """A local engine and its IPC server. Raises StoreInUse if the database has a host."""

    #: While the start of the server is delayed: setting it ends the delay.
    _delay: threading.Event | None = None
    #: The steps of the recovery that wait for `serve`, so that listeners get their events.
    _postponed_steps: Sequence[Callable[[], None]] = ()
    _closing = False
    _is_served = _is_postponed = False
    route = IN_PROCESS
    wants_lock = False
    #: See `ConsumerManager.keep_call`. Data in memory or in a sandbox has no next host.
    keep_call: KeepCall | None = None

    def __init__(self, settings: Settings, clock: Clock | None, limits: Limits) -> None:
        self._server: Server | None = None
        self._busy_workers: BusyWorkers = frozenset
        #: The store of an in-memory broker, which stays readable after `close`.
        self.memory: RetainedMemoryStore | None = None
        steps: list[Callable[[], None]] = []
        self._postponed_steps = steps
        if settings.role == "host":  # Any other role connects to the host that it finds.
            close_lingering_host(settings.location.identity)
        if settings.location.is_memory:
            from embedq.broker.engine import Engine  # noqa: PLC0415
            from embedq.storage import retained_memory  # noqa: PLC0415

            self.memory = retained_memory.RetainedMemoryStore()
            self.backend = Engine(self.memory, clock=clock, limits=limits)
            self.backend.maintenance.start()
        elif _may_be_short_script(settings):
            # The server uses this module, whose import fails once the main thread has ended.
            with suppress(RuntimeError):
                import concurrent.futures.thread  # noqa: F401, PLC0415

            self.backend = _open_engine(
                settings.path,
                settings.durability,
                limits,
                clock,
                settings.redact,
                postpone=steps.append,
            )
            self._delay, self._path = threading.Event(), settings.path
        else:
            self.backend, self._server = open_server(
                settings.path,
                durability=settings.durability,
                limits=limits,
                endpoint=settings.endpoint,
                keys=settings.keys,
                public_endpoint=settings.public_endpoint,
                clock=clock,
                redact=settings.redact,
                postpone=steps.append,
            )
        self.path = self.backend.path
        #: Identifies this process as the supervisor of its worker processes.
        self.token = os.urandom(16)
        self._startup: threading.Thread | None = None
        self._loader = DelayedLoader()
        self._kept_leases = KeptLeases(self.backend)
        if self.memory is None:
            self.keep_call = self._kept_leases.add

    def serve(self) -> None:
        """Start the server in the background, because loading ZeroMQ takes about 50 ms."""
        steps, self._postponed_steps = self._postponed_steps, ()
        for step in steps:
            step()
        if self._server is not None or self._delay is not None:
            thread = threading.Thread(
                target=self._start_server, name="embedq-ipc-start", daemon=True
            )
            thread.start()
            finish_before_fork(thread)
            self._startup = thread

    def serve_now(self) -> None:
        """End the delay before the server starts, without waiting for the server."""
        if self._delay is not None and not self._delay.is_set():
            # Two threads that import the same packages can see partly initialized modules.
            import embedq.ipc.host.server  # noqa: F401, PLC0415

            self._delay.set()

    def _start_server(self) -> None:
        try:
            if self._delay is not None:
                self._delay.wait(SERVE_DELAY_S)
                if self._closing:
                    return
                if not (self._delay.is_set() or descriptors.are_free(_SERVER_DESCRIPTORS)):
                    self._postpone()
                    return
                from embedq.ipc.host.server import Server  # noqa: PLC0415

                self._server = Server(self.backend, self._path)
            if self._server is not None:
                self._server.start(self._list_busy_workers, self.token)
                self._is_served = True
                self._loader.start()
        except EmbedqError as error:
            # The socket is unusable, but this process can still use its own queues.
            self.backend.events.emit("not_served", path=self.path, detail=error.message)
        except BaseException as error:  # noqa: BLE001 - Broker.run() raises it
            # Python 3.12 and later refuse to start a thread while the process exits.
            if threading.main_thread().is_alive() or not isinstance(error, RuntimeError):
                self.backend.abort("embedq-ipc-start", error)

    def _postpone(self) -> None:
        """Repeat the delay in a new thread, because a fork waits for the end of this one."""
        if not self._is_postponed:
            self._is_postponed = True
            detail = f"the server starts when {_SERVER_DESCRIPTORS} file descriptors are free"
            self.backend.events.emit(
                "not_served", path=self.path, detail=f"{detail}; {descriptors.HINT}"
            )
        self.serve()

    @property
    def address(self) -> HostInfo | None:
        """The local address of this host while it serves clients."""
        from embedq.ipc.runtime_dir import HostInfo  # noqa: PLC0415

        store = self.backend.store
        if self._server is None or not self._is_served or store.stopped is not None:
            return None
        return HostInfo(os.getpid(), store.epoch, self._server.endpoint)

    def put_directly(self, token: bytes, request: Request) -> Response | None:
        """Run a put of this process's client on the calling thread; see `RunDirectly`."""
        if self._server is None or not self._is_served:
            return None
        return self._server.put_directly(token, request)

    def wait_until_served(self) -> None:
        """Wait until the server has started or failed to start."""
        if not self._closing:
            self.serve_now()
        joined = None
        while (thread := self._startup) is not joined and thread is not None:  # see `_postpone`
            thread.join()
            joined = thread

    def set_consumers(self, _specs: object, _are_running: object, /) -> None:
        """Do nothing, because the host of a file keeps its lock."""

    def prefer_workers(self, keeps_lock: Callable[[], bool], close: Callable[[], object]) -> None:
        """Hand the lock of a PostgreSQL store over to a worker; see `Handover`."""
        if self._server is not None:
            Handover(self.backend, self._server, keeps_lock, close)

    def supervise(self, busy_workers: BusyWorkers) -> None:
        """Keep the leases of this process's busy workers while they are disconnected."""
        self._busy_workers = busy_workers

    def _list_busy_workers(self) -> frozenset[bytes]:
        return self._busy_workers()  # the server starts before `supervise` is called

    def report_worker_exit(self, worker_exit: WorkerExit) -> None:
        """Report the exit of one of this process's workers."""
        if self._server is not None:
            self._server.report(worker_exit)

    def check_caller(self) -> None:
        """Raise UsageError in a signal handler that interrupted a commit on the same thread."""
        self.backend.writer.check_caller()

    @contextmanager
    def stop_on_failure(self, stop: Callable[[], object]) -> Iterator[None]:
        """Call `stop` if the store fails, and raise the failure when the block exits."""
        unsubscribe = self.backend.events.on("store_failed", lambda _: stop())
        try:
            if self.backend.store.stopped is not None:
                stop()  # the store failed before the subscription
            yield
        finally:
            unsubscribe()
        failure = self.backend.store.stopped
        if failure is not None and not isinstance(failure, StoreClosed):
            raise copy_error(failure)

    def fail_pulled(self, error: Exception) -> None:
        """Record `error` as a crash for the pulled messages that are not settled."""
        engine = self.backend
        for group in engine.groups():
            engine.settle(crash_settlements(group.leases.copy().values(), error, engine.limits))

    def close(self) -> None:
        """Stop the server and close the database. Clients keep their leases for the next host."""
        self._closing = True
        if self._delay is not None:
            self._delay.set()
        self.wait_until_served()
        self._loader.stop()
        kept: set[Lease] = set()
        try:
            if self._server is not None:
                self._server.stop()
                kept |= self._server.surviving_leases
            kept |= self._kept_leases.leave_to_next_host(self.backend)
        finally:
            self.backend.close(keep=kept)
