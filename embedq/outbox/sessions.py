"""The choice of the connection on which a SQLAlchemy session inserts into the outbox."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import Any

from embedq.errors import InvalidOption
from embedq.outbox.drivers import is_instance
from embedq.outbox.sources import database_name
from embedq.support.imports import imported_module


def connection_of(session: Any, databases: Sequence[object]) -> Any:
    """Return the session's connection to the database of an outbox, without a flush.

    The session's own bind is used even if the outbox has another engine for the same database,
    because a second connection would have a separate transaction.
    """
    if is_instance(session, "sqlalchemy.orm", "scoped_session"):
        session = session()
    declared = [getattr(each, "sync_engine", each) for each in databases]
    return session.connection(bind_arguments={"bind": _select_bind(session, declared)})


def _select_bind(session: Any, declared: Sequence[Any]) -> Any:
    engines = [each for each in declared if is_instance(each, "sqlalchemy.engine", "Engine")]
    default = _bind_for_writes(session)
    # An outbox without an engine does not reveal its database, which can be the default one.
    has_unknown_database = len(engines) < len(declared)
    if default is not None and (has_unknown_database or default.engine.pool in _pools(engines)):
        return default
    binds = _distinct([default, *_known_binds(session)])
    unbound = [each for each in engines if each.pool not in _pools([x.engine for x in binds])]
    if default is not None and _matching([default], unbound):
        return default
    matches = _matching(binds, engines)
    if not matches and _is_routing(session):
        binds = _distinct([*binds, *_binds_of_objects(session)])
        matches = _matching(binds, engines)
    if len(matches) == 1:
        return matches[0]
    if default is not None:
        return default
    if not binds:  # a routing session that selects engines only by mapper
        binds = [each for each in engines if each.dialect.is_async == _is_async(session)]
    if len(binds) == 1:
        return binds[0]
    raise InvalidOption(
        "transaction is a session that does not select one database with an outbox",
        hint='pass one of its connections, as in session.connection({"mapper": Order})',
        argument="transaction",
    )


def _bind_for_writes(session: Any, mapper: Any = None) -> Any:
    """Return the bind that the session selects for a write, or None if it selects none."""
    # SQLAlchemy's recipe for routing sessions recognizes a write by this flag or by the clause.
    was_flushing = session._flushing  # noqa: SLF001
    session._flushing = True  # noqa: SLF001
    try:
        with suppress(Exception):  # the application's `get_bind` may require a mapper
            return session.get_bind(mapper=mapper, clause=_update())
        return None
    finally:
        session._flushing = was_flushing  # noqa: SLF001


def _known_binds(session: Any) -> list[Any]:
    """Return the values of `binds=`, and the binds that the current transaction has used."""
    # The attribute is public from SQLAlchemy 2.1.
    binds = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})
    return [*binds.values(), *getattr(session.get_transaction(), "_connections", ())]


def _binds_of_objects(session: Any) -> list[Any]:
    from sqlalchemy import inspect  # noqa: PLC0415  # optional dependency

    return [_bind_for_writes(session, inspect(model)) for model in set(map(type, session))]


def _pools(engines: Sequence[Any]) -> list[object]:
    return [engine.pool for engine in engines]  # the copies of `execution_options` share the pool


def _distinct(binds: Sequence[Any]) -> list[Any]:
    """Return the first bind of each pool."""
    return list({each.engine.pool: each for each in reversed(binds) if each is not None}.values())


def _matching(binds: Sequence[Any], engines: Sequence[Any]) -> list[Any]:
    """Return the binds that belong to one of the engines, or otherwise have its database name."""
    if own := [each for each in binds if each.engine.pool in _pools(engines)]:
        return own
    names = set(map(database_name, engines)) - {None}
    return [each for each in binds if database_name(each) in names]


def _is_routing(session: Any) -> bool:
    from sqlalchemy.orm import Session  # noqa: PLC0415  # optional dependency

    return type(session).get_bind is not Session.get_bind


def _is_async(session: Any) -> bool:
    module = imported_module("sqlalchemy.ext.asyncio")
    return module is not None and module.async_session(session) is not None


@cache
def _update() -> Any:
    from sqlalchemy import table, update  # noqa: PLC0415  # optional dependency

    return update(table("embedq_outbox"))
