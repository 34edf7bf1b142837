"""Recognition of database libraries and their errors, without importing them."""

from __future__ import annotations

from typing import Final

from embedq.support.imports import imported_module

CREATE_HINT: Final = "create the outbox tables with outbox.create_table() or with a migration"


def is_instance(value: object, module: str, *names: str) -> bool:
    """Return whether `value` is an instance of one of the named classes of a module."""
    loaded = imported_module(module)
    return isinstance(value, tuple(filter(None, (getattr(loaded, name, None) for name in names))))


def django_alias(value: object) -> str | None:
    """Return the alias of a Django connection, or None for any other value."""
    if is_instance(value, "django.db.backends.base.base", "BaseDatabaseWrapper") or is_instance(
        value, "django.utils.connection", "ConnectionProxy"
    ):
        return str(value.alias)  # type: ignore[attr-defined]
    return None


def is_missing_table(error: BaseException) -> bool:
    """Return whether a driver's error says that an outbox table does not exist."""
    cause = error.__cause__
    return (
        "no such table: embedq_outbox" in str(error)
        or "42P01" in (getattr(error, "sqlstate", None), getattr(error, "pgcode", None))
        or (cause is not None and is_missing_table(cause))
    )
