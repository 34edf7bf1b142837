"""Role selection: open a database as its host, as a client, or as the client of a sidecar."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final, cast

from embedq.access.location import locate
from embedq.clock import Clock, SystemClock
from embedq.errors import (
    EmbedqError,
    ForkedBroker,
    InvalidOption,
    NoHost,
    StoreInUse,
    WrongVersion,
)
from embedq.limits import Limits
from embedq.node.client import Client
from embedq.node.failover import HostHandle
from embedq.node.host import Host
from embedq.node.host_preference import Candidate
from embedq.node.settings import Settings
from embedq.platform.permissions import ensure_private_folder
from embedq.platform.processes import is_suspended
from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.storage.disk.files import check_drive, check_platform, translate_os_error
from embedq.workers.child.worker_context import CURRENT_WORKER, exit_if_importing, is_worker

#: How long a client waits for a host.
CONNECT_TIMEOUT_S: Final = 5.0
#: Attempts to open a locked database whose host does not accept connections (about 20 seconds).
OPEN_ATTEMPTS: Final = 100
#: How long to wait for a host that is suspended, or that listens but does not respond.
SUSPENDED_TIMEOUT_S: Final = 2.0
UNRESPONSIVE_TIMEOUT_S: Final = 20.0
_BACKOFF_STEP_S: Final = 0.05
_BACKOFF_MAX_S: Final = 0.2

#: This process's access to an open database.
Node = Host | Client


def open_node(settings: Settings, clock: Clock | None, limits: Limits) -> Node:
    """Become the host of the database or connect to its host, creating its directory if needed.

    A new host accepts clients only after `serve` is called.

    Raises:
        StoreInUse: Another process holds the database and does not accept connections.
        NoHost: This process can only be a client, and there is no host.
        WrongVersion: The host runs another release.
    """
    reserve_standard_descriptors()
    if settings.location.is_memory:
        return Host(settings, clock, limits)
    check_platform()
    if is_worker():
        return _connect_from_worker(settings, limits)
    if settings.sidecar and not isinstance(clock, SystemClock | None):
        raise InvalidOption(
            "sidecar=True cannot be used with a custom clock, because the host is another process",
            hint="remove either sidecar or clock",
            argument="clock",
        )
    if not settings.location.is_file:
        connect = _connect_to_postgres if settings.location.is_postgres else _connect
        return connect(settings, clock, limits)
    _make_directory(Path(settings.path))
    if settings.sidecar:
        return _connect_to_sidecar(settings, clock, limits)
    if settings.role == "client":
        return _connect(settings, clock, limits)
    return _host_or_connect(settings, clock, limits)


def _backoff() -> Iterator[float]:
    return (min(attempt * _BACKOFF_STEP_S, _BACKOFF_MAX_S) for attempt in range(OPEN_ATTEMPTS))


def _may_pass_soon(error: BaseException) -> bool:
    """Return whether a failed attempt to connect is repeated before the caller gets its error."""
    return getattr(error, "retryable", False) and not isinstance(error, WrongVersion)


class _HostDeadline:
    """Ends the attempts to open a database whose host does not make progress."""

    def __init__(self) -> None:
        self._monotonic = SystemClock().monotonic
        self._since = self._monotonic()

    def check(self, error: BaseException) -> None:
        """Raise StoreInUse if the failed attempt should be the last."""
        if not isinstance(error, NoHost | StoreInUse) or "pid" not in error.details:
            return
        pid = cast("int | None", error.details["pid"])
        if pid is not None and is_suspended(pid):
            limit = SUSPENDED_TIMEOUT_S
        elif isinstance(error, NoHost):
            limit = UNRESPONSIVE_TIMEOUT_S
        else:
            return
        if self._monotonic() - self._since >= limit:
            raise StoreInUse(error.message, pid=pid, hint=error.hint) from None


def _connect(settings: Settings, clock: Clock | None, limits: Limits) -> Client:
    """Connect to a local or remote host, without failover."""
    keys = None
    if settings.location.is_remote:
        from embedq.ipc.keys import client_keys  # noqa: PLC0415

        keys = client_keys(settings.keys or "")
    return Client.connect(settings.path, limits, CONNECT_TIMEOUT_S, clock=clock, keys=keys)


def _connect_from_worker(settings: Settings, limits: Limits) -> Client:
    """Reuse the worker process's connection if it leads to the same database."""
    exit_if_importing()
    backend = CURRENT_WORKER.backend if CURRENT_WORKER.pid == os.getpid() else None
    if backend is not None and settings.location.identity == locate(backend.path).identity:
        return Client(backend, shared=True)
    return _connect(settings, None, limits)


def _host_or_connect(settings: Settings, clock: Clock | None, limits: Limits) -> Node:
    from embedq.ipc.runtime_dir import find_host  # noqa: PLC0415

    start_host = partial(_start_host, settings, clock, limits)
    deadline = _HostDeadline()
    for delay in _backoff():
        if _needs_sidecar(settings) and find_host(settings.path) is None:
            return _connect_to_sidecar(settings, None, limits)
        try:
            return Host(settings, clock, limits)
        except (StoreInUse, ForkedBroker) as error:
            if settings.role == "host":
                raise
            deadline.check(error)
            in_use = error
        if find_host(settings.path) is not None:
            try:
                return Client.connect(
                    settings.path,
                    limits,
                    timeout=1.0,
                    clock=clock,
                    start_host=start_host,
                    endpoint=settings.tcp_endpoint,
                )
            except EmbedqError as error:
                if not _may_pass_soon(error):
                    raise
                deadline.check(error)
        time.sleep(delay)
    raise in_use


def _connect_to_postgres(settings: Settings, clock: Clock | None, limits: Limits) -> Client:
    """Connect to the host of a PostgreSQL store, after starting it in this process if possible.

    The host's process is also a client, because a host ends whenever its connection does.
    """
    from embedq.ipc.cipher import require_aes_siv  # noqa: PLC0415
    from embedq.ipc.runtime_dir import find_host  # noqa: PLC0415

    require_aes_siv()
    if settings.role == "client":
        # This raises at once if the URL or the server is unsuitable.
        was_held = find_host(settings.path) is not None
        return _wait_for_postgres_host(
            partial(_connect, settings, clock, limits), was_held=was_held
        )
    connect = Client.connect
    if settings.sidecar:
        from embedq.node.sidecar_launcher import SidecarClient  # noqa: PLC0415

        connect = SidecarClient.connect
    candidate = Candidate(settings, partial(_start_host, settings, clock, limits), clock)

    def host_or_connect() -> Client:
        try:
            host = candidate.start_host()
        except StoreInUse:
            if settings.role == "host":
                raise
            host = None
        return connect(
            settings.path,
            limits,
            CONNECT_TIMEOUT_S,
            clock=clock,
            start_host=candidate.take_over,
            host=host,
            candidate=candidate,
        )

    return _wait_for_postgres_host(host_or_connect, can_host=True)


def _wait_for_postgres_host(
    connect: Callable[[], Client], *, can_host: bool = False, was_held: bool = False
) -> Client:
    """Repeat `connect` while the lock's holder does not respond, until the next host does."""
    monotonic = SystemClock().monotonic
    deadline = monotonic() + UNRESPONSIVE_TIMEOUT_S
    while True:
        try:
            return connect()
        except NoHost as error:
            is_held = not error.details.get("vacant")
            is_expected = can_host or is_held or was_held
            if not (is_expected and error.details.get("transient")) or monotonic() >= deadline:
                raise
            was_held = is_held


def _needs_sidecar(settings: Settings) -> bool:
    """Return whether this is a forked child that can only host through another process."""
    from embedq.storage.inherited import INHERITED  # noqa: PLC0415

    return (
        settings.role == "auto"
        and settings.location.is_file
        and INHERITED.prevents_hosting(settings.path)
    )


def _start_host(
    settings: Settings, clock: Clock | None, limits: Limits, *, in_sidecar: bool = False
) -> HostHandle:
    """Become the host during failover, and return once clients can connect."""
    if in_sidecar or settings.sidecar or _needs_sidecar(settings):
        from embedq.node.sidecar_launcher import make_config, start_sidecar  # noqa: PLC0415

        return start_sidecar(make_config(settings, limits, of_worker=in_sidecar))
    host = Host(settings, clock, limits)
    try:
        host.backend.redact = settings.redact
        host.serve()
        host.wait_until_served()
    except BaseException:
        host.close()
        raise
    return host


def _connect_to_sidecar(settings: Settings, clock: Clock | None, limits: Limits) -> Client:
    """Connect to the host, starting a sidecar now and whenever there is no host."""
    from embedq.ipc.runtime_dir import find_host  # noqa: PLC0415
    from embedq.node import sidecar_launcher  # noqa: PLC0415

    start = partial(sidecar_launcher.start_sidecar, sidecar_launcher.make_config(settings, limits))
    in_use = StoreInUse(f"cannot connect to database {settings.path}: its host keeps changing")
    deadline = _HostDeadline()
    for delay in _backoff():
        started = None
        try:
            if find_host(settings.path) is None:
                started = start()
            return sidecar_launcher.SidecarClient.connect(
                settings.path,
                limits,
                CONNECT_TIMEOUT_S,
                clock=clock,
                start_host=start,
                host=started,
                endpoint=settings.tcp_endpoint,
            )
        except StoreInUse as error:
            deadline.check(error)
            in_use = error  # the host is starting, stopping, or does not accept connections
        except BaseException as error:
            if started is not None:
                started.close()
            if started is not None or not _may_pass_soon(error):
                raise
            deadline.check(error)
        time.sleep(delay)
    raise in_use


def _make_directory(path: Path) -> None:
    check_drive(path)
    try:
        ensure_private_folder(path.parent)
    except (FileExistsError, NotADirectoryError) as error:
        raise InvalidOption(
            f"invalid database path {str(path)!r}: {path.parent} is not a directory",
            hint="check that no parent of the path is a file",
            argument="path",
        ) from error
    except OSError as error:
        raise translate_os_error(path, "create its directory", error) from error
