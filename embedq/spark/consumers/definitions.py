"""Read, copy and restore the temporary views and registered functions of a session."""

# ruff: noqa: ANN401, SLF001

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import uuid4
from weakref import WeakKeyDictionary

from embedq.spark.sessions import is_connect

#: A kind, which is `VIEW` or the name of a function registry, and a name.
Key = tuple[str, str]
VIEW: Final = "view"
_REGISTRIES: Final = ("functionRegistry", "tableFunctionRegistry")


@dataclass(frozen=True)
class Definition:
    """A view or function. Its methods take any session of the same context."""

    #: Differs after a replacement. With Spark Connect, it is always 0.
    identity: int
    create: Callable[[Any], object] = field(compare=False)
    #: With classic Spark, other sessions keep the cached data of a view.
    drop: Callable[[Any], object] = field(compare=False)


Definitions = Mapping[Key, Definition]
#: The latest checksum and functions of each registry of a session.
_functions: WeakKeyDictionary[Any, dict[str, tuple[int, Definitions]]] = WeakKeyDictionary()


def identity(session: Any, value: object) -> int:
    """Return the identity of an object in the JVM."""
    return int(session._jvm.System.identityHashCode(value))


def read_definitions(session: Any) -> dict[Key, Definition]:
    """Return the views and functions. Spark Connect reveals only the names of the views."""
    if is_connect(session):
        database = session.conf.get("spark.sql.globalTempDatabase")  # it needs no metastore
        rows = session.sql(f"SHOW VIEWS IN spark_catalog.`{database}`").collect()
        return {(VIEW, r.viewName): _connect_view(r.viewName) for r in rows if not r.namespace}
    found: dict[Key, Definition] = {}
    for name in filter(None, _catalog(session).getTempViewNames().mkString("\0").split("\0")):
        if (view := _view(session, name)) is not None:
            found[VIEW, name] = view
    for kind in _REGISTRIES:
        found |= _read_functions(session, kind)
    return found


def _read_functions(session: Any, kind: str) -> Definitions:
    """Read a registry if it has changed. An extension can add hundreds of functions to it."""
    registry, known = _registry(session, kind), _functions.setdefault(session, {})
    checksum = registry.functionBuilders().hashCode()
    if kind not in known or known[kind][0] != checksum:
        snapshot, found = registry.clone(), {}
        for entry in filter(None, snapshot.functionBuilders().mkString("\0").split("\0")):
            name, _, objects = entry.partition(" -> ")
            found[kind, name] = _function(snapshot, kind, name, hash(objects))
        known[kind] = (checksum, found)
    return known[kind][1]


def _catalog(session: Any) -> Any:
    return session._jsparkSession.sessionState().catalog()


def _registry(session: Any, kind: str) -> Any:
    return getattr(session._jsparkSession.sessionState(), kind)()


def _connect_view(name: str) -> Definition:
    return Definition(0, lambda _target: None, lambda target: target.catalog.dropTempView(name))


def connect_checksums(session: Any, views: Definitions) -> dict[Key, int]:
    """With Spark Connect, return a number for each view that changes with its query or data."""
    checksums = {}
    if is_connect(session):
        for kind, name in views:
            with suppress(Exception):  # the view is invalid, which its readers report
                rows = session.table(_quoted(name))
                files = sorted(rows.inputFiles())
                checksums[kind, name] = hash((rows.semanticHash(), *rows.columns, *files))
    return checksums


def _quoted(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"


def copy_connect_view(source: Any, target: Any, name: str) -> None:
    """Copy a view between two Connect sessions, which have only global views in common."""
    from pyspark.errors import AnalysisException  # noqa: PLC0415

    database, transfer = source.conf.get("spark.sql.globalTempDatabase"), f"embedq_{uuid4().hex}"
    try:
        source.table(_quoted(name)).createGlobalTempView(transfer)
        target.table(f"`{database}`.{transfer}").createOrReplaceTempView(_quoted(name))
    except AnalysisException:  # a table that the view reads has been dropped
        target.catalog.dropTempView(name)
    finally:
        source.catalog.dropGlobalTempView(transfer)


def _view(session: Any, name: str) -> Definition | None:
    if (view := _catalog(session).getRawTempView(name)).isEmpty():
        return None
    return Definition(
        identity(session, view.get()),
        lambda target: _catalog(target).createTempView(name, view.get(), True),
        lambda target: _catalog(target).dropTempView(name),
    )


def _function(snapshot: Any, kind: str, name: str, identity: int) -> Definition:
    def identifier() -> Any:
        known = snapshot.functionBuilders().keySet().toSeq()
        return known.apply(known.mkString("\0").split("\0").index(name))

    def create(target: Any) -> None:
        key = identifier()
        info, builder = snapshot.lookupFunction(key), snapshot.lookupFunctionBuilder(key)
        _registry(target, kind).registerFunction(key, info.get(), builder.get())

    return Definition(
        identity, create, lambda target: _registry(target, kind).dropFunction(identifier())
    )


def changed_keys(before: Definitions, after: Definitions) -> list[Key]:
    """Return the keys of the definitions that were added, replaced or dropped."""
    return [key for key in {*before, *after} if before.get(key) != after.get(key)]


def redefine(session: Any, current: Definition | None, wanted: Definition | None) -> None:
    """Replace, create or drop a definition."""
    if wanted is not None:
        wanted.create(session)
    elif current is not None:
        current.drop(session)


class HandlerChanges:
    """The definitions that handlers have changed in a shared session, with their originals."""

    def __init__(self) -> None:
        #: The original, and the identity of what a handler has left. None means undefined.
        self._changes: dict[Key, tuple[Definition | None, int | None]] = {}

    def record(self, before: Definitions, after: Definitions) -> None:
        """Add the changes of some calls."""
        for key in changed_keys(before, after):
            original = self._original(key, before.get(key))
            self._changes[key] = (original, _identity_of(after.get(key)))
            if original == after.get(key):
                self.forget(key)

    def forget(self, key: Key) -> None:
        """Treat the current definition as the original."""
        self._changes.pop(key, None)

    def undo(self, session: Any, running_since: Definitions | None) -> None:
        """Restore the originals in a copy, also for the calls that are still running."""
        current = read_definitions(session) if self._changes or running_since is not None else {}
        before = current if running_since is None else running_since
        for key in {*self._changes, *changed_keys(before, current)}:
            if (original := self._original(key, before.get(key))) != current.get(key):
                redefine(session, current.get(key), original)

    def _original(self, key: Key, current: Definition | None) -> Definition | None:
        """Return the original, unless the application has changed the definition since."""
        original, left = self._changes.get(key, (current, None))
        return original if left == _identity_of(current) else current


def _identity_of(definition: Definition | None) -> int | None:
    return None if definition is None else definition.identity
