"""Starting a sidecar host process and connecting to it.

Every process with `sidecar=True` tries to start a sidecar when there is no host. The database lock
guarantees a single host; a separate launch lock only avoids starting redundant interpreters.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec

from embedq.access.location import locate
from embedq.broker.redaction.redaction import Patterns
from embedq.clock import SystemClock
from embedq.errors import EmbedqError, InvalidOption, StoreFailed, StoreInUse
from embedq.ipc.protocol import ErrorResponse, error_from_wire
from embedq.ipc.runtime_dir import check_user, create_runtime_dir, resolve_runtime_dir
from embedq.limits import Limits
from embedq.node.client import Client
from embedq.node.settings import Settings
from embedq.node.sidecar import SidecarConfig
from embedq.node.worker_sidecar import EXIT_TIMEOUT_S, WorkerSidecar
from embedq.platform import is_frozen, locks
from embedq.platform.files import NO_FOLLOW, open_descriptor
from embedq.platform.interpreter import python_executable
from embedq.platform.pipes import pass_to_child
from embedq.platform.processes import DETACHED, exit_status, python_command
from embedq.platform.signals import send_signal
from embedq.storage.disk.lockfile import Owner, owner_of
from embedq.support.spawning import SPAWN_LOCK
from embedq.telemetry.events import Notice
from embedq.version import __version__

if TYPE_CHECKING:
    from embedq.storage.postgres.election import PublishedHost

#: How long a worker waits for its sidecar to start.
_START_TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.005
_MODULE: Final = "embedq.node.sidecar"
_LOCK_NAME: Final = "sidecar.lock"


def make_config(settings: Settings, limits: Limits, *, of_worker: bool = False) -> SidecarConfig:
    """Return the sidecar configuration for `settings`, whose paths must be absolute."""
    return SidecarConfig(
        release=__version__,
        path=settings.path,
        durability=settings.durability,
        limits=limits,
        redact=settings.redact.texts if isinstance(settings.redact, Patterns) else (),
        parent_pid=os.getpid(),
        endpoint=settings.endpoint,
        keys=settings.keys,
        public_endpoint=settings.public_endpoint,
        complete_url=settings.location.complete_url,
        of_worker=of_worker,
        log_level=logging.getLogger("embedq").getEffectiveLevel(),
    )


class SidecarProcess:
    """A sidecar that is a child of this process."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        for pipe in filter(None, (process.stdin, process.stdout)):
            pipe.close()
        # Reap the child whenever it exits, so that it does not remain a zombie.
        thread = threading.Thread(target=process.wait, name="embedq-sidecar", daemon=True)
        thread.start()

    def close(self) -> None:
        """Ask the sidecar to exit. It keeps running while other clients are connected."""
        if self._process.poll() is None:
            send_signal([self._process.pid], signal.SIGTERM)


def start_sidecar(config: SidecarConfig) -> SidecarProcess | WorkerSidecar:
    """Start a sidecar and return once it accepts connections.

    An error that prevents the sidecar from opening the database is raised again here.

    Raises:
        StoreInUse: The database has a host, or another process is starting a sidecar.
        StoreFailed: The process could not be started.
    """
    check_user(config.path)
    with _launch_lock(config.path):
        if (owner := _lock_holder(config.path)) is not None:
            raise StoreInUse(f"database {config.path} already has a host", pid=owner.pid)
        process = _spawn(config)
        deadline = threading.Timer(_START_TIMEOUT_S, process.kill)
        try:
            if config.of_worker:  # which can host in its own process instead
                deadline.start()
            events = _wait_for_startup(process, config)
        except BaseException:
            with process:
                process.kill()
            raise
        finally:
            deadline.cancel()
    return WorkerSidecar(process, events) if config.of_worker else SidecarProcess(process)


def _lock_holder(path: str) -> Owner | PublishedHost | None:
    """Return the process that holds the database's lock, even if it accepts no connections."""
    if locate(path).is_postgres:
        from embedq.storage.postgres.election import find_host  # noqa: PLC0415  # lazy import

        return find_host(path)
    owner = owner_of(path)
    return owner if owner is not None and owner.alive else None


@contextmanager
def _launch_lock(path: str) -> Iterator[None]:
    """Hold the launch lock, or raise StoreInUse if another process holds it."""
    lock_path = create_runtime_dir(resolve_runtime_dir(path)) / _LOCK_NAME
    try:
        fd = open_descriptor(lock_path, os.O_RDWR | os.O_CREAT | NO_FOLLOW, 0o600)
    except OSError as error:
        raise StoreFailed(f"cannot open {lock_path}: {error.strerror}") from error
    with ExitStack() as stack:
        stack.callback(os.close, fd)
        if not locks.try_lock(fd):
            raise StoreInUse(f"database {path}: another process is starting a sidecar")
        # Unlock explicitly, because a forked child may share the descriptor.
        stack.callback(locks.unlock, fd)
        yield


def _spawn(config: SidecarConfig) -> subprocess.Popen[bytes]:
    if is_frozen() and python_executable() == sys.executable:
        raise InvalidOption(
            "cannot start a sidecar, because a frozen program has no Python interpreter for it",
            hint="remove sidecar=True; after a fork, keep the broker open in the parent process",
            argument="sidecar",
        )
    # Ctrl-C must not reach the sidecar, so that the application can still drain.
    python, variables = python_command(python_executable())
    try:
        with SPAWN_LOCK, ExitStack() as stack:
            reader, writer = os.pipe()
            stack.enter_context(os.fdopen(reader, "rb"))
            stack.enter_context(os.fdopen(writer, "wb"))
            (number,), options = pass_to_child([writer], ())
            process = subprocess.Popen(  # noqa: S603
                [python, "-P", "-m", _MODULE, config.path],
                stdin=subprocess.PIPE,
                env=_environment(os.environ) | variables,
                cwd=None if config.of_worker else "/",  # libpq's settings can have relative paths
                **{**options, **DETACHED, "stdout": subprocess.DEVNULL},
            )
            process.stdout = os.fdopen(os.dup(reader), "rb")  # closed with the process
    except OSError as error:
        raise StoreFailed(
            f"database {config.path}: cannot start the sidecar: {error.strerror}",
            hint="check the system's process and memory limits, or disable sidecar",
        ) from error
    assert process.stdin is not None  # noqa: S101
    config = msgspec.structs.replace(config, response_pipe=number)
    with suppress(OSError), open(process.stdin.fileno(), "wb", closefd=False) as stdin:
        stdin.write(msgspec.json.encode(config) + b"\n")  # `_wait_for_startup` reports an exit
    return process


def _wait_for_startup(process: subprocess.Popen[bytes], config: SidecarConfig) -> list[bytes]:
    """Return the events that precede the result of the startup, or raise the sidecar's error."""
    assert process.stdout is not None  # noqa: S101
    events = []
    while (line := process.stdout.readline().strip()).startswith(b'["'):
        events.append(line)
    if not line:
        code = exit_status(process.wait())
        raise StoreFailed(
            f"database {config.path}: the sidecar exited during startup with "
            + (f"signal {-code}" if code < 0 else f"exit code {code}"),
            hint="see this process's standard error for the sidecar's output",
        )
    if line != b"null":
        raise error_from_wire(msgspec.json.decode(line, type=ErrorResponse))
    return events


def _environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return `environment` with this process's import path, so the same embedq is imported."""
    folders = []
    for entry in sys.path:
        with suppress(FileNotFoundError):  # a relative entry, and the working directory is gone
            folders.append(os.path.abspath(entry))  # noqa: PTH100
    found = [each for each in folders if os.pathsep not in each]
    return {**environment, "PYTHONPATH": os.pathsep.join(found)}


class SidecarClient(Client):
    """A client that starts a sidecar when needed. An existing host is used as it is."""

    @contextmanager
    def stop_on_failure(self, stop: Callable[[], object]) -> Iterator[None]:
        """Call `stop` if the host's store fails, and raise the failure when the block exits."""
        failures: list[Mapping[str, Any]] = []

        def on_failure(notice: Notice) -> None:
            failures.append(notice.fields)
            stop()

        unsubscribe = self.backend.events.on("store_failed", on_failure)
        try:
            with super().stop_on_failure(stop):
                yield
        finally:
            unsubscribe()
        if failures:
            message, _, hint = str(failures[0].get("detail")).partition("\nhint: ")
            raise error_from_wire(
                ErrorResponse(0, str(failures[0].get("code")), message, hint or None, {})
            )

    def close(self) -> None:
        """Disconnect. The last client also waits until the sidecar has closed the database."""
        super().close()
        deadline = SystemClock().monotonic() + EXIT_TIMEOUT_S
        while SystemClock().monotonic() < deadline:
            try:
                owner = _lock_holder(self.path)
            except EmbedqError:
                return  # the lock file or PostgreSQL cannot be read
            if owner is None or owner.socket:
                return
            time.sleep(_POLL_S)
