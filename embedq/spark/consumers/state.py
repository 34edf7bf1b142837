"""Read, copy and release the settings and cached data of a session.

Spark has no public API for most of this.
"""

# ruff: noqa: ANN401, PLC0415, SLF001

from __future__ import annotations

import atexit
import re
from collections.abc import Callable, Iterator, Mapping
from concurrent import futures
from contextlib import contextmanager, suppress
from copy import deepcopy
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4
from weakref import WeakKeyDictionary, WeakSet

from embedq.spark import settings
from embedq.spark.consumers.definitions import (
    Definitions,
    copy_variables,
    private_field,
    read_definitions,
)
from embedq.spark.consumers.journal import JOURNALS, journal_of
from embedq.spark.sessions import copy_session, is_connect

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

#: The values of settings. None means that a setting is not set.
Settings = Mapping[str, str | None]

#: The sessions that `copy` has returned.
COPIES: Final[WeakSet[SparkSession]] = WeakSet()
#: The sessions that code outside factories and calls has used, since the first isolated factory.
USED_OUTSIDE: Final[WeakSet[SparkSession]] = WeakSet()
#: The builder options that handlers have applied to each session.
HANDLER_OPTIONS: Final[WeakKeyDictionary[SparkSession, dict[str, str]]] = WeakKeyDictionary()
#: The catalog and database that `USE` has selected. This module treats them as a setting.
DATABASE: Final = "current database"
#: These identify the application, and do not affect a query.
_IGNORED: Final = frozenset({"spark.app.name", settings.MASTER, settings.REMOTE})
#: Identifies an isolated run in the plans that it caches.
_RUN: Final = "spark.embedq.run"
_ARTIFACT_ISOLATION: Final = "spark.sql.artifact.isolation.enabled"
_RELEASE_TIMEOUT_S: Final = 10
_SQL_COMMENT: Final = re.compile(r"--[^\n]*|/\*.*?\*/", re.DOTALL)
#: What the isolated runs have cached with Connect. The server cannot list it.
_persisted: WeakKeyDictionary[SparkSession, list[Any]] = WeakKeyDictionary()


def comparable(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that can affect a query."""
    return {key: value for key, value in options.items() if key not in _IGNORED}


def named_setting(statement: str) -> str | None:
    """Return the setting that a `SET`, `RESET` or `USE` statement assigns, if any."""
    text = _SQL_COMMENT.sub(" ", statement).strip()
    if match := re.match(r"(?i)SET\s+`?([^\s=`]+)`?\s*=|RESET\s+`?([^\s;`]+)", text):
        return match[1] or match[2]
    if re.match(r"(?i)SET\s+TIME\s+ZONE\b", text):
        return "spark.sql.session.timeZone"
    if re.match(r"(?i)(USE|SET\s+CATALOG)\b", text):
        return DATABASE
    return None


def read_settings(session: Any) -> dict[str, str]:
    """Return the settings that have been set."""
    return _read_conf(session) | read_database(session)


def read_setting(session: SparkSession, key: str) -> str | None:
    """Return one value of `read_settings`. Only `DATABASE` loads the current catalog."""
    return (read_database(session) if key == DATABASE else _read_conf(session)).get(key)


def _read_conf(session: Any) -> dict[str, str]:
    if is_connect(session):
        return comparable(session.conf.getAll)
    pairs = session._jsparkSession.conf().getAll().mkString("\0").split("\0")  # one round trip
    values = {key: value for key, _, value in (p.partition(" -> ") for p in pairs)}
    return comparable(values)


def read_database(session: SparkSession) -> dict[str, str]:
    """Return only the setting `DATABASE`."""
    with suppress(Exception):  # the catalog cannot be loaded, which the handler's queries report
        catalog = session.catalog.currentCatalog().replace("`", "``")
        return {DATABASE: f"`{catalog}`.{session.catalog.currentDatabase()}".removesuffix(".")}
    return {}


def changed_settings(before: Settings, after: Settings) -> dict[str, str | None]:
    """Return the earlier value of each setting that differs."""
    return {key: before.get(key) for key in {*before, *after} if before.get(key) != after.get(key)}


def write_settings(session: SparkSession, values: Settings) -> None:
    """Set or unset settings. Like `getOrCreate()`, skip those that are fixed at startup."""
    from pyspark.errors import AnalysisException

    for key in values.keys() - {DATABASE}:
        with suppress(AnalysisException):
            if (value := values[key]) is None:
                session.conf.unset(key)
            else:
                session.conf.set(key, value)
    if (name := values.get(DATABASE)) and name != effective_setting(session, DATABASE):
        session.sql(f"USE {name}")  # last, because the settings define the catalogs


def is_modifiable(session: SparkSession, key: str) -> bool:
    """Return whether Spark defines a setting, and a session can change it."""
    return key == DATABASE or session.conf.isModifiable(key)


def effective_setting(session: SparkSession, key: str) -> str | None:
    """Return the value or default of a setting, or None if it has neither."""
    if key == DATABASE:
        return read_database(session).get(key)
    return session.conf.get(key) if session.conf.isModifiable(key) else session.conf.get(key, None)


def _cache_entries(session: Any) -> list[Any]:
    entries = private_field(session._jsparkSession.sharedState().cacheManager(), "cachedData")
    return [entries.apply(index) for index in range(entries.size())]


def _run_of(entry: Any) -> str | None:
    """Return the isolated run that has cached an entry."""
    plan = entry.cachedRepresentation().cacheBuilder().cachedPlan()
    return plan.conf().getConfString(_RUN, None)  # type: ignore[no-any-return]


def record_persist(original: Callable[..., Any], frame: Any, *args: Any, **kwargs: Any) -> Any:
    """Wrap `DataFrame.persist` of Spark Connect."""
    if (frames := _persisted.get(frame.sparkSession)) is not None and not _is_cached(frame):
        frames.append(frame)
    return original(frame, *args, **kwargs)


def record_cache_table(
    original: Callable[..., None],
    catalog: Any,
    tableName: str,  # noqa: N803
    *args: Any,
    **kwargs: Any,
) -> None:
    """Wrap `Catalog.cacheTable` of Spark Connect."""
    frames = _persisted.get(catalog._sparkSession)
    if frames is not None and not catalog.isCached(tableName):
        frames.append(catalog._sparkSession.table(tableName))
    original(catalog, tableName, *args, **kwargs)


def _is_cached(frame: Any) -> bool:
    from pyspark.errors import AnalysisException

    with suppress(AnalysisException):  # its view or table has been dropped
        level = frame.storageLevel
        return bool(level.useMemory or level.useDisk)
    return False


def can_copy(session: SparkSession) -> bool:
    """Return whether `copy` includes the views and functions."""
    return not is_connect(session) or hasattr(type(session), "cloneSession")


def copy(session: Any, database: Settings | None = None) -> SparkSession:
    """Return a session with a copy of the settings, views and registered functions.

    `database` is the result of `read_database`, if it is known.
    """
    if not is_connect(session):
        copied = copy_session(session)
        copy_variables(session, copied)
    elif can_copy(session):
        journal = journal_of(session).copy()
        copied = session.cloneSession()
        JOURNALS[copied.client] = journal
    else:
        copied = type(session)(deepcopy(session.client._builder))
        write_settings(copied, read_settings(session))
    if is_connect(copied) and hasattr(copied.client, "_on_exit"):
        atexit.unregister(copied.client._on_exit)  # it would keep each client in memory
    write_settings(copied, database or read_database(session))  # a clone lacks the catalog
    COPIES.add(copied)
    return copied


def alias(session: SparkSession) -> SparkSession:
    """Return a second, equal Python object for a classic session, and otherwise `session`."""
    if is_connect(session):  # the finalizer of a second object would close the connection
        return session

    def equals(self: object, other: object) -> Any:
        return vars(self) is vars(other) if isinstance(other, type(session)) else NotImplemented

    members = {
        "__module__": type(session).__module__,
        "__eq__": equals,
        "__hash__": lambda _self: hash(session),
    }
    second: SparkSession = object.__new__(type("SparkSession", (type(session),), members))
    second.__dict__ = vars(session)
    return second


def template(session: SparkSession) -> SparkSession:
    """Return a copy from which `isolated` creates sessions."""
    copied = copy(session)
    if not is_connect(copied):
        # Otherwise each run would start its own Python workers and compile its queries again.
        copied.conf.set(_ARTIFACT_ISOLATION, "false")
    return copied


def close(session: Any) -> None:
    """Release a copy. `stop()` would also stop the context or a local Connect server."""
    if is_connect(session) and not session.is_stopped:
        # The server logs an error if the release of a query follows that of its session.
        futures.wait(list(getattr(session.client, "_release_futures", ())), _RELEASE_TIMEOUT_S)
        session.client.release_session()
        session.client.close()


@atexit.register
def _disconnect() -> None:
    """Close the remaining Connect copies, whose finalizers could block the interpreter's exit."""
    for session in filter(is_connect, list(COPIES)):
        session.client.close()


@contextmanager
def isolated(
    source: SparkSession, defined: Definitions, database: Settings
) -> Iterator[SparkSession]:
    """Yield a copy for one run. Afterwards, stop its streaming queries and release its cache.

    `defined` and `database` describe `source`.
    """
    session, run = copy(source, database), uuid4().hex
    session.conf.set(_RUN, run)
    if is_connect(session):
        _persisted[session] = []
    try:
        yield session
    finally:
        if is_connect(session):
            _release_connect(session, defined)
        else:
            _release_classic(session, run)


def _release_classic(session: Any, run: str) -> None:
    for query in session.streams.active:
        query.stop()
    java = session._jsparkSession
    for entry in _cache_entries(session):
        if _run_of(entry) == run:
            java.sharedState().cacheManager().uncacheQuery(java, entry.plan(), False, False)
    # Spark never removes this listener, which it adds for each session.
    java.sparkContext().removeSparkListener(private_field(java.streams(), "listenerBus"))


def _release_connect(session: Any, inherited: Definitions) -> None:
    frames = _persisted.pop(session)
    if session.is_stopped:
        return
    try:
        for frame in filter(_is_cached, frames):
            frame.unpersist()
        for key, definition in read_definitions(session).items():
            if key not in inherited:
                definition.drop(session)  # this releases the data of `CACHE TABLE`
    finally:
        close(session)
