"""Database access for commands: read-only, through the host, or as a temporary host.

A temporary host does not accept clients, and a command never takes part in failover.
"""

from __future__ import annotations

import os
import stat
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeGuard

import click

from embedq.cli.options import GlobalOptions
from embedq.cli.output import Progress, note
from embedq.clock import Clock, SystemClock
from embedq.errors import (
    EmbedqError,
    InvalidOption,
    NoHost,
    QueueNotFound,
    StoreClosed,
    StoreInUse,
)
from embedq.ipc.address import is_address
from embedq.support.database_url import hide_password, is_postgres_url, without_credentials

if TYPE_CHECKING:
    from embedq.app.settings import Settings
    from embedq.broker.admin import QueueInfo
    from embedq.broker.backend import Backend, QueueHandle
    from embedq.broker.engine import Engine
    from embedq.broker.redaction import Redact
    from embedq.broker.redactor import Redactor, RuleSource
    from embedq.cli.remote_reader import RemoteReader
    from embedq.ipc.client.engine import RemoteEngine
    from embedq.storage.read.reader import StoredQueue
    from embedq.storage.read.standalone import StandaloneReader

#: Seconds after which a read-only command stops waiting for a connected host.
OBSERVE_TIMEOUT_S: Final = 3.0
MEMORY: Final = ":memory:"
_REDACT_FUNCTION: Final = "EMBEDQ_REDACT_FUNCTION"

#: How long to wait for another command to release the database. Restarts for each new holder.
WAIT_S: Final = 3.0
#: A process that has held the database for this long is assumed not to be a short command.
_LONG_LIVED_S: Final = 3.0
_RETRY_S: Final = 0.02

_IN_USE_HINT: Final = (
    "that process is busy or does not accept connections: try again, or stop it first; peek, "
    "queues, stats, dead list, dead show, doctor, check and backup also work while it runs"
)
_IN_MEMORY: Final = "commands cannot use an in-memory database"


def load_settings(common: GlobalOptions, name: str = "--db") -> Settings:
    """Resolve the broker settings. `name` is the option or argument that supplied the path."""
    from embedq.app.settings import resolve  # noqa: PLC0415

    with path_errors(common.db, name):
        return resolve({**common.settings, **({} if common.db is None else {"path": common.db})})


def redactor(common: GlobalOptions, source: RuleSource) -> Redactor:
    """Return a redactor for the rules in a database and the settings of this process."""
    from embedq.broker.redactor import Redactor  # noqa: PLC0415

    settings = load_settings(common)
    if common.no_redact:
        return Redactor()
    rules, redact = source.redaction_rules(), redact_setting(settings)
    found = Redactor(rules, redact, settings.redact_args, strict=common.redact_data)
    return found.with_signatures(source)


def output_redactor(
    common: GlobalOptions, source: RuleSource, *, export: bool = False
) -> Redactor:
    """Return the redactor for a command's output.

    Programs read JSON and exports, so their data is redacted only on request: with --redact-data
    or the `redact_args` setting.
    """
    from embedq.broker.redactor import ErrorRedactor  # noqa: PLC0415

    found = redactor(common, source)
    if found.strict or common.no_redact:
        return found
    if common.json or export:
        return ErrorRedactor(source.redaction_rules(), redact_setting(load_settings(common)))
    warn_of_missing_function(found)
    return found


def warn_of_missing_function(found: Redactor) -> None:
    """Print a warning if data will be shown without the application's redact function."""
    if found.lacks_function and not found.hides_all:
        note(
            "warning: the application's redact function is not available here, so bodies, "
            "arguments and results are shown without it; name it in "
            f"{_REDACT_FUNCTION}, such as shop.logs:scrub",
            as_json=False,
        )


def redact_setting(settings: Settings) -> Redact | None:
    """Return the `redact` setting, combined with the function in EMBEDQ_REDACT_FUNCTION."""
    name = os.environ.get(_REDACT_FUNCTION)
    if not name:
        return settings.redact
    import pkgutil  # noqa: PLC0415

    message = f"{_REDACT_FUNCTION} must name a function, such as shop.logs:scrub, got {name!r}"
    try:
        function = pkgutil.resolve_name(name)
    except (ImportError, AttributeError, ValueError) as error:
        hint = "correct the name, or add the application's directory to PYTHONPATH"
        raise InvalidOption(f"{message}: {error}", hint=hint, argument="redact") from error
    if not callable(function):
        raise InvalidOption(message, hint="correct the name", argument="redact")
    configured = settings.redact or str
    return lambda text: configured(function(text))


@contextmanager
def path_errors(path: str | None, name: str = "--db") -> Iterator[None]:
    """Reword the path errors that suggest Python code, in terms of the option `name`."""
    if path is not None and is_postgres_url(path):
        hide_password(path, name)  # validates the URL
    try:
        yield
    except InvalidOption as error:
        if error.details.get("argument") != "path" or "Broker(" not in (error.hint or ""):
            raise
        if path is not None:
            shown = without_credentials(path) if "://" in path else path
            raise InvalidOption(
                f"{name} must be a database path or a PostgreSQL URL, got {shown!r}",
                hint=(
                    f"for example, {'--db ' if name == '--db' else ''}var/app.db; an empty value "
                    "may come from an unset shell variable"
                ),
                argument="path",
            ) from error
        raise InvalidOption(
            "no database path is configured",
            hint="pass --db PATH, or set EMBEDQ_PATH or path in [tool.embedq] of pyproject.toml",
            argument="path",
        ) from error


def existing_path(common: GlobalOptions) -> str:
    """Return the path of an existing file or PostgreSQL store, or raise InvalidOption."""
    path = load_settings(common).path
    if is_postgres_url(path):
        return open_readonly(common).path
    if is_address(path):
        raise InvalidOption(
            f"this command needs a local database file or a PostgreSQL URL, got {path}",
            hint="run it on the host's machine",
            argument="path",
        )
    problem = _path_problem(path)
    if problem is not None:
        text, hint = problem
        raise InvalidOption(text, hint=hint, argument="path")
    return path


def _path_problem(path: str) -> tuple[str, str] | None:
    """Return an error message and a hint if `path` is not an existing regular file."""
    if path == MEMORY:
        return _IN_MEMORY, "use a file path"
    try:
        mode = Path(path).stat().st_mode
    except (FileNotFoundError, NotADirectoryError):
        hint = "check --db or the path setting; the application or the first put creates the file"
        return f"database file {path} does not exist", hint
    except OSError as error:
        hint = "check --db and the permissions of its parent directories"
        return f"cannot access {path}: {error.strerror}", hint
    if stat.S_ISDIR(mode):
        return f"{path} is a directory", "pass the path of the database file"
    if not stat.S_ISREG(mode):
        return f"{path} is not a regular file", "pass the path of the database file"
    return None


def open_readonly(common: GlobalOptions) -> StandaloneReader:
    """Open a read-only view of the database, which does not block its host."""
    from embedq.app import status_reader  # noqa: PLC0415

    path = load_settings(common).path
    return status_reader.open_reader(path if is_postgres_url(path) else existing_path(common))


def open_reader(common: GlobalOptions) -> StandaloneReader | RemoteReader:
    """Like `open_readonly`, but connect to a remote host until the command ends."""
    from embedq.cli.remote_reader import RemoteReader  # noqa: PLC0415

    if not is_address(load_settings(common).path):
        return open_readonly(common)
    return RemoteReader(click.get_current_context().with_resource(open_backend(common)))


@contextmanager
def observed_host(view: StandaloneReader | RemoteReader) -> Iterator[Backend | None]:
    """Yield a connection to the host of a reader's database, or None if there is no host.

    Raises NoHost if a local host stops responding. Its connection can stay open in that case.
    """
    from embedq.cli.remote_reader import RemoteReader  # noqa: PLC0415
    from embedq.ipc.client.observer import observe_host  # noqa: PLC0415

    if isinstance(view, RemoteReader):
        yield view.host
        return
    with observe_host(view.path) as host:
        if host is None:
            yield None
            return
        deadline = threading.Timer(OBSERVE_TIMEOUT_S, host.close)
        deadline.start()
        try:
            yield host
        except StoreClosed:
            raise NoHost(
                f"the host of {view.path} has not responded in {OBSERVE_TIMEOUT_S:g} s",
                hint="check whether its process is blocked, and try again",
            ) from None
        finally:
            deadline.cancel()
            deadline.join()


@contextmanager
def open_backend(
    common: GlobalOptions, *, create: bool = False, clock: Clock | None = None
) -> Iterator[Backend]:
    """Connect to the host, or act as the host for the duration of the block.

    Keep the block short, because no application can open the database while a command is its host.
    Raises StoreInUse if another host does not accept connections.
    """
    settings = load_settings(common)
    path = settings.path if create or is_address(settings.path) else existing_path(common)
    backend = _open(path, settings, clock or SystemClock())
    with closing(backend):
        backend.redact = settings.redact
        if is_local(backend):
            _finish_recovery(backend, common)
        yield backend


def is_local(backend: Backend) -> TypeGuard[Engine]:
    """Return True if this process is the host."""
    return backend.local_engine is not None


def _try_connect(path: str) -> RemoteEngine | None:
    """Connect to the host, or return None if it does not accept connections or has exited."""
    from embedq.ipc.runtime_dir import find_host  # noqa: PLC0415

    if find_host(path) is None:
        return None
    from embedq.ipc.client.engine import RemoteEngine  # noqa: PLC0415

    backend = RemoteEngine(path, name=f"embedq-{os.getpid()}")
    try:
        backend.open(WAIT_S)
    except EmbedqError as error:
        if error.retryable:
            return None
        raise
    return backend


def _open(path: str, settings: Settings, clock: Clock) -> Engine | RemoteEngine:
    if path == MEMORY:
        raise InvalidOption(_IN_MEMORY, hint="use a file path", argument="path")
    if is_address(path):
        return _connect_remote(path, settings)
    holder: object = None
    deadline = 0.0
    while True:
        try:
            return _open_offline(path, settings)
        except StoreInUse as error:
            connected = _try_connect(path)
            if connected is not None:
                return connected
            started = error.details.get("started_ms")
            current = (error.pid, started, error.message)
            if holder != current:  # a different process holds the lock now
                holder, deadline = current, clock.monotonic() + WAIT_S
            long_lived = isinstance(started, int) and clock.time() - started / 1000 > _LONG_LIVED_S
            if long_lived or clock.monotonic() >= deadline:
                raise _in_use(path, error) from error
        time.sleep(_RETRY_S)


def _in_use(path: str, error: StoreInUse) -> StoreInUse:
    """Return the error for a host that this process cannot connect to."""
    if is_postgres_url(path):
        from embedq.ipc.published_host import why_no_host  # noqa: PLC0415

        reason = why_no_host(path)
        return StoreInUse(reason.message, hint=reason.hint)
    started = error.details.get("started_ms")
    return StoreInUse(error.message, hint=_IN_USE_HINT, pid=error.pid, started_ms=started)


def _open_offline(path: str, settings: Settings) -> Engine:
    from embedq.broker.host import open_engine  # noqa: PLC0415
    from embedq.ipc.host.progress_recovery import recover_progress  # noqa: PLC0415

    engine = open_engine(path, durability=settings.durability, maintenance=False)
    try:
        recover_progress(engine, settings.redact)
    except BaseException:
        engine.close()
        raise
    return engine


def _connect_remote(address: str, settings: Settings) -> RemoteEngine:
    """Connect to a host on another machine."""
    from embedq.ipc.client.engine import RemoteEngine  # noqa: PLC0415
    from embedq.ipc.keys import client_keys  # noqa: PLC0415

    backend = RemoteEngine(address, keys=client_keys(settings.keys or ""))
    backend.open(WAIT_S)
    return backend


def _finish_recovery(backend: Engine, common: GlobalOptions) -> None:
    """Run the recovery that a normal host does in the background, so that closing is clean."""
    backend.store.check_health()
    if backend.maintenance.verifier is not None:
        with Progress("verifying rows after a reboot", as_json=common.json) as bar:
            while (verifier := backend.maintenance.verifier) is not None:
                backend.maintenance.verify()
                bar(verifier.checked, 0)
    if not backend.counts_exact:
        backend.maintenance.recount()


def require_queue(backend: Backend, name: str) -> QueueHandle:
    """Return a queue handle, or raise QueueNotFound with the existing names as a hint."""
    try:
        found: QueueHandle = backend.existing_queue(name)
    except QueueNotFound as error:
        raise queue_not_found(name, backend.admin.queues()) from error
    return found


def queue_not_found(name: str, names: list[str]) -> QueueNotFound:
    """Return the error for a missing queue, listing up to ten existing names."""
    known = ", ".join(repr(each) for each in sorted(names)[:10])
    more = ", …" if len(names) > 10 else ""  # noqa: PLR2004
    hint = f"existing queues: {known}{more}" if names else "the database has no queues"
    return QueueNotFound(f"queue {name!r} does not exist", hint=hint)


def find_queue(view: StandaloneReader | RemoteReader, name: str) -> StoredQueue | QueueInfo:
    """Return a queue, or raise QueueNotFound with the existing names as a hint."""
    try:
        return view.queue(name)
    except (QueueNotFound, UnicodeEncodeError):  # an argument can contain undecodable bytes
        raise queue_not_found(name, view.queues()) from None
