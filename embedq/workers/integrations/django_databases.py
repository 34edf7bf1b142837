"""Keep the consumer processes of a Django test away from the project's real databases.

Django selects its test databases by changing the settings in memory, so a new process would
connect to the real ones. Such a process instead receives the test's connection settings. If an
alias has no test database that it can open, connecting fails with the reason.

This module imports Django only during a Django test.
"""

from __future__ import annotations

import inspect
import os
import re
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from embedq.platform.retry import replace_file
from embedq.support.imports import imported_module

_ADDRESS: Final = ("NAME", "HOST", "PORT", "USER")
_FILE_NAME: Final = "django-databases.json"


class Database(NamedTuple):
    """One alias, as the test process sees it."""

    #: The values of `_ADDRESS`, and the password.
    settings: dict[str, str]
    #: Whether it is a test database, or the test itself is allowed to use it.
    is_for_tests: bool
    in_memory: bool
    #: The NAME before the test began, if it is known.
    real_name: str | None


Databases = dict[str, Database]

_real_names: dict[str, str] = {}
#: What this process has received from a test.
_received: Databases = {}


def record_real_names() -> None:
    """Remember the configured databases. Called while Django starts."""
    from django.conf import settings  # noqa: PLC0415  # optional dependency

    for alias, values in settings.DATABASES.items():
        _real_names.setdefault(alias, _text(values.get("NAME")))


def _text(value: object) -> str:
    return "" if value is None else str(value)


def is_test_process() -> bool:
    """Return whether `setup_test_environment` is active, as under every Django test runner."""
    state = getattr(imported_module("django.test.utils"), "_TestState", None)
    return hasattr(state, "saved_data")


def of_current_test() -> Databases:
    """Describe the databases of the Django test that runs in, or has started, this process."""
    if not is_test_process():
        return _received
    from django.db import connections  # noqa: PLC0415  # optional dependency

    return {alias: _describe(alias, values) for alias, values in connections.settings.items()}


def _describe(alias: str, values: dict[str, Any]) -> Database:
    settings = {key: _text(values.get(key)) for key in (*_ADDRESS, "PASSWORD")}
    name, real_name = settings["NAME"], _real_names.get(alias)
    test_name = _text(values.get("TEST", {}).get("NAME"))
    in_memory = re.search(r"^(file:)?:memory:|^file:.*mode=memory", name) is not None
    has_test_name = name == test_name or (name.startswith("test_") and name != real_name)
    return Database(settings, has_test_name or _test_may_use(alias), in_memory, real_name)


def _test_may_use(alias: str) -> bool:
    """Return whether the running test has access to an alias, even without a test database."""
    from django.db.backends.base.base import BaseDatabaseWrapper  # noqa: PLC0415

    # A Django test case and pytest-django both restrict access by replacing this method.
    guard = BaseDatabaseWrapper.ensure_connection
    if not inspect.isfunction(guard):
        return False
    if test_case := inspect.getclosurevars(guard).nonlocals.get("cls"):
        return alias in getattr(test_case, "databases", ())
    return imported_module("pytest_django") is not None and "PYTEST_CURRENT_TEST" in os.environ


def use(databases: Databases, *, only_real: bool = False) -> None:
    """Redirect the connections of this process. Django need not be configured yet.

    With `only_real`, an alias is left alone unless it refers to the project's real database.
    """
    if not databases or _received:
        return
    from django.core.exceptions import ImproperlyConfigured  # noqa: PLC0415
    from django.db import connections  # noqa: PLC0415
    from django.db.backends.base.base import BaseDatabaseWrapper  # noqa: PLC0415

    _received.update(databases)
    configure, connect = connections.configure_settings, BaseDatabaseWrapper.connect
    problems: dict[str, str] = {}

    def redirect(aliases: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
        for alias in aliases.keys() & databases.keys():
            values, database = aliases[alias], databases[alias]
            if only_real and _text(values["NAME"]) != database.real_name:
                continue
            if problem := _problem(alias, database, values):
                problems[alias] = problem
            else:
                values.update(database.settings)
        return aliases

    def connect_or_refuse(wrapper: Any) -> None:  # noqa: ANN401
        if wrapper.alias in problems:
            raise ImproperlyConfigured(problems[wrapper.alias])
        connect(wrapper)

    BaseDatabaseWrapper.connect = connect_or_refuse
    if "settings" not in vars(connections):  # a cached property
        connections.configure_settings = lambda aliases: redirect(configure(aliases))
    else:
        redirect(connections.settings)
        _disconnect(connections)


def _disconnect(connections: Any) -> None:  # noqa: ANN401
    """Close the connections and pools that were opened with the previous settings."""
    for connection in connections.all(initialized_only=True):
        if connection.connection is not None:
            connection.close()
        if hasattr(connection, "close_pool"):
            connection.close_pool()


def _problem(alias: str, database: Database, own: dict[str, Any]) -> str | None:
    """Return why a process with the settings `own` must not use an alias, or None."""
    if database.in_memory:
        return (
            f"the test database of alias {alias!r} is in memory, so a worker process cannot open "
            f'it; set DATABASES[{alias!r}]["TEST"]["NAME"] to a file, or run the handler in '
            "embedq's sandbox"
        )
    differs = any(_text(own[key]) != database.settings[key] for key in _ADDRESS)
    if differs or database.is_for_tests:
        return None
    return (
        f"alias {alias!r} had no test database when this worker process started, and a test "
        "must not use the real one; add the alias to `databases` of a TransactionTestCase or "
        "of the django_db mark, and start the broker inside the test"
    )


def save(directory: str | os.PathLike[str]) -> None:
    """Describe the current test's databases to subprocesses, in a private directory."""
    if databases := of_current_test():
        draft = Path(directory, os.urandom(8).hex())  # A subprocess may be reading the file.
        draft.write_bytes(msgspec.json.encode(databases))
        replace_file(draft, Path(directory, _FILE_NAME))


def use_saved(directory: str) -> bool:
    """Apply what `save` has written, and return whether this is a subprocess of a Django test."""
    file = Path(directory, _FILE_NAME)
    if is_test_process() or not file.exists():
        return False
    use(msgspec.json.decode(file.read_bytes(), type=Databases), only_real=True)
    return True
