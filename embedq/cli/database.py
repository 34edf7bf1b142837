"""The database that the options of a command select, and the errors for a wrong choice."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from threading import Event
from typing import TYPE_CHECKING, Final, TypeGuard, cast

import click

from embedq.access.location import Location, locate
from embedq.cli.options import GlobalOptions
from embedq.cli.output import Progress, note, warn
from embedq.clock import Clock, SystemClock
from embedq.errors import InvalidOption, QueueNotFound, WrongVersion
from embedq.support.database_url import without_credentials

if TYPE_CHECKING:
    from embedq.access.records import StoredQueue
    from embedq.access.view import StoreView, View
    from embedq.broker.backend import Backend, QueueHandle
    from embedq.broker.engine import Engine
    from embedq.broker.redaction.redaction import Redact
    from embedq.broker.redaction.redactor import Redactor, RuleSource
    from embedq.node.settings import Settings

_REDACT_FUNCTION: Final = "EMBEDQ_REDACT_FUNCTION"

#: How long to wait for a host to accept a connection, or for another command to release the
#: database. Restarts for each new holder.
WAIT_S: Final = 5.0
#: The key of the command's view in the `meta` of its context.
_VIEW: Final = "embedq.view"
_IN_MEMORY: Final = "commands cannot use an in-memory database"


def load_settings(common: GlobalOptions, name: str = "--db") -> Settings:
    """Resolve the broker settings. `name` is the option or argument that supplied the path."""
    from embedq.node.settings import resolve  # noqa: PLC0415

    with path_errors(common.db, name):
        return resolve({**common.settings, **({} if common.db is None else {"path": common.db})})


def redactor(common: GlobalOptions, source: RuleSource, *, strict: bool = False) -> Redactor:
    """Return a redactor for the rules in a database and the settings of this process."""
    from embedq.broker.redaction.redactor import Redactor  # noqa: PLC0415

    settings = load_settings(common)
    if common.no_redact:
        return Redactor()
    rules, redact = source.redaction_rules(), redact_setting(settings)
    found = Redactor(rules, redact, settings.redact_args, strict=strict)
    return found.with_signatures(source)


def output_redactor(common: GlobalOptions, source: RuleSource) -> Redactor:
    """Return the redactor for a command's output.

    A script may put JSON output again, so the command says if it has hidden any data in it.
    """
    found = redactor(common, source, strict=True)
    if common.json:
        hidden = Event()
        found.on_hidden = hidden.set
        click.get_current_context().call_on_close(lambda: _report_hidden_data(hidden))
    return found


def _report_hidden_data(hidden: Event) -> None:
    has_failed = sys.exc_info()[0] is not None  # Standard error must then be JSON.
    if hidden.is_set() and not has_failed:
        warn("note: this output has redacted data; pass --no-redact to get the stored data")


def export_redactor(common: GlobalOptions, source: RuleSource) -> Redactor:
    """Return the redactor for an export, whose bodies must stay complete for an import."""
    from embedq.broker.redaction.redactor import ErrorRedactor  # noqa: PLC0415

    found = redactor(common, source)
    if found.strict or common.no_redact:
        return found
    return ErrorRedactor(source.redaction_rules(), redact_setting(load_settings(common)))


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
    if path is not None:
        locate(path).public_path(name)  # validates the URL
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
    location = _readable_location(common)
    if location.is_postgres:
        return open_readonly(common).store.path
    return location.path


def _readable_location(common: GlobalOptions) -> Location:
    location = load_settings(common).location
    if location.is_remote:
        raise InvalidOption(
            f"this command needs a local database file or a PostgreSQL URL, got {location.path}",
            hint="run it on the host's machine",
            argument="path",
        )
    if location.is_memory:
        raise InvalidOption(_IN_MEMORY, hint="use a file path", argument="path")
    if location.is_file and (problem := _path_problem(location.path)) is not None:
        text, hint = problem
        raise InvalidOption(text, hint=hint, argument="path")
    return location


def _path_problem(path: str) -> tuple[str, str] | None:
    """Return an error message and a hint if `path` is not an existing regular file."""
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


def open_readonly(common: GlobalOptions) -> StoreView:
    """Return the view of a file or a PostgreSQL store. It holds no connection to the host."""
    from embedq.access.view import detached_view  # noqa: PLC0415

    return detached_view(_readable_location(common).path)


def open_reader(common: GlobalOptions) -> View:
    """Return the view of any database, which lasts until the command ends."""
    from embedq.access.view import HostView, open_view  # noqa: PLC0415

    context = click.get_current_context()
    if _VIEW not in context.meta:
        view: View
        if load_settings(common).location.is_remote:
            view = HostView(context.with_resource(open_backend(common)))
        else:
            view = context.with_resource(open_view(_readable_location(common).path))
        context.meta[_VIEW] = view
        context.call_on_close(lambda: _warn_of_stored_answers(common, context.meta.pop(_VIEW)))
    return cast("View", context.meta[_VIEW])


def _warn_of_stored_answers(common: GlobalOptions, view: View) -> None:
    error = view.host_error
    if error is None:
        return
    cause = str(error).partition("\n")[0]
    remedy = error.hint if isinstance(error, WrongVersion) else "run `embedq doctor`"
    note(
        f"warning: the host cannot be asked ({cause}), so this is the stored state, which "
        f"shows prefetched messages as running and lacks the latest statistics; {remedy}",
        as_json=common.json,
    )


@contextmanager
def open_backend(
    common: GlobalOptions, *, create: bool = False, clock: Clock | None = None
) -> Iterator[Backend]:
    """Connect to the host, or act as the host for the duration of the block.

    Keep the block short, because no application can open the database while a command is its host.
    Raises StoreInUse if another host does not accept connections.
    """
    from embedq.access.temporary_host import connect_remote, open_or_connect  # noqa: PLC0415

    settings = load_settings(common)
    location, clock = settings.location, clock or SystemClock()
    backend: Backend
    if location.is_remote:
        backend = connect_remote(location.path, settings.keys, WAIT_S)
    else:
        if location.is_memory or not create:
            existing_path(common)
        backend = open_or_connect(location, settings.durability, settings.redact, clock, WAIT_S)
    with closing(backend):
        backend.redact = settings.redact
        if is_local(backend):
            _finish_recovery(backend, common)
        yield backend


def is_local(backend: Backend) -> TypeGuard[Engine]:
    """Return True if this process is the host."""
    return backend.local_engine is not None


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


def find_queue(view: View, name: str) -> StoredQueue | QueueHandle:
    """Return a queue, or raise QueueNotFound with the existing names as a hint."""
    try:
        return view.queue(name)
    except (QueueNotFound, UnicodeEncodeError):  # an argument can contain undecodable bytes
        raise queue_not_found(name, view.queues()) from None
