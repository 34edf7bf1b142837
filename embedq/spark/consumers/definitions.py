"""Read, copy and restore the views, functions, data sources and variables of a session."""

# ruff: noqa: ANN401, SLF001

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import uuid4
from weakref import WeakKeyDictionary

from embedq.spark.consumers.journal import ANY_VIEW, VIEW, Entry, Key, journal_of
from embedq.spark.consumers.sql_text import quote_name
from embedq.spark.sessions import is_connect

_REGISTRIES: Final = ("functionRegistry", "tableFunctionRegistry")
_DATA_SOURCES: Final = "dataSourceManager"
_VARIABLE: Final = "variable"


@dataclass(frozen=True)
class Definition:
    """A view, function, data source or SQL variable. Its methods take any session of a context."""

    #: Differs after a replacement.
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


def private_field(owner: Any, name: str) -> Any:
    """Return a private field of an object in the JVM."""
    member = owner.getClass().getDeclaredField(name)
    member.setAccessible(True)
    return member.get(owner)


def read_definitions(session: Any) -> dict[Key, Definition]:
    """Return the views and functions. With Connect, only recorded functions are known."""
    if is_connect(session):
        return _read_connect(session)
    found: dict[Key, Definition] = {}
    for name in filter(None, _catalog(session).getTempViewNames().mkString("\0").split("\0")):
        if (view := _view(session, name)) is not None:
            found[VIEW, name] = view
    for kind in _REGISTRIES:
        found |= _read_functions(session, kind)
    if _is_spark_4(session):
        manager = _registry(session, _DATA_SOURCES)
        for name, source in private_field(manager, "runtimeDataSourceBuilders").items():
            found[_DATA_SOURCES, name] = _data_source(session, name, source)
        variables = _variables(session).clone()
        for name in filter(None, variables.keys().mkString("\0").split("\0")):
            found[_VARIABLE, name] = _variable(session, name, variables.apply(name))
    return found


def copy_variables(source: Any, target: Any) -> None:
    """Copy the SQL variables of a classic session, which `cloneSession` omits."""
    if _is_spark_4(source):
        _variables(target).addAll(_variables(source))


def _is_spark_4(session: Any) -> bool:
    """Return whether a session has Python data sources and SQL variables, unlike Spark 3.5."""
    return hasattr(type(session), "dataSource")


def _variables(session: Any) -> Any:
    return private_field(_registry(session, "catalogManager").tempVariableManager(), "variables")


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


def _read_connect(session: Any) -> dict[Key, Definition]:
    journal = journal_of(session)
    earlier = journal.copy()
    database = session.conf.get("spark.sql.globalTempDatabase")  # it needs no metastore
    rows = session.sql(f"SHOW VIEWS IN spark_catalog.`{database}`").collect()
    names = [row.viewName for row in rows if not row.namespace]
    found = {(VIEW, name): _connect_view(session, name, earlier.view(name)) for name in names}
    existing = {ANY_VIEW, *((VIEW, name.lower()) for name in names)}
    for key, entry in earlier.entries.items():
        if key[0] != VIEW:
            found[key] = _connect_function(key, entry)
        elif key not in existing:
            journal.discard(key, entry)
    return found


def _connect_function(key: Key, entry: Entry) -> Definition:
    def create(target: Any) -> None:
        if entry.repeat is not None:
            entry.repeat(target)
        journal_of(target).entries[key] = entry

    # It is never dropped, because it can have replaced a function that was not recorded.
    return Definition(entry.serial, create, lambda _target: None)


def _connect_view(source: Any, name: str, entry: Entry) -> Definition:
    def create(target: Any) -> None:
        if entry.has_plan and journal_of(source).view(name) is entry:
            _copy_plan(source, target, quote_name((name,)))
        elif entry.repeat is not None:
            entry.repeat(target)
        else:  # a shared call has replaced it
            return
        journal_of(target).entries[VIEW, name.lower()] = entry

    return Definition(entry.serial, create, lambda target: target.catalog.dropTempView(name))


def _copy_plan(source: Any, target: Any, view: str) -> None:
    """Copy a view between two Connect sessions, which have only global views in common."""
    database, transfer = source.conf.get("spark.sql.globalTempDatabase"), f"embedq_{uuid4().hex}"
    try:
        source.table(view).createGlobalTempView(transfer)
        target.table(f"`{database}`.{transfer}").createOrReplaceTempView(view)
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


def _data_source(session: Any, name: str, source: Any) -> Definition:
    return Definition(
        identity(session, source),
        lambda target: _registry(target, _DATA_SOURCES).registerDataSource(name, source),
        lambda _target: None,  # Spark cannot remove one
    )


def _variable(session: Any, name: str, variable: Any) -> Definition:
    return Definition(
        identity(session, variable),  # an assignment replaces the object
        lambda target: _variables(target).update(name, variable),
        lambda target: _variables(target).remove(name),
    )


def view_plans(session: Any, definitions: Definitions) -> list[Any]:
    """Return the stored plans of a classic session's views. A view in SQL has none."""
    catalog = _catalog(session)
    views = [catalog.getRawTempView(name) for kind, name in definitions if kind == VIEW]
    plans = [each.get().plan() for each in views if each.nonEmpty()]
    return [each.get() for each in plans if each.nonEmpty()]


def changed_keys(before: Definitions, after: Definitions) -> list[Key]:
    """Return the keys of the definitions that were added, replaced or dropped."""
    return [key for key in {*before, *after} if before.get(key) != after.get(key)]


def redefine(session: Any, current: Definition | None, wanted: Definition | None) -> None:
    """Replace, create or drop a definition."""
    if wanted is not None:
        wanted.create(session)
    elif current is not None:
        current.drop(session)


def redefine_all(
    session: Any, current: Definitions, wanted: Mapping[Key, Definition | None]
) -> None:
    """Apply several changes in their order, and drop what cannot be created.

    With Connect, a statement fails until the views that it reads exist, and for good if they have
    been dropped.
    """
    from pyspark.errors import AnalysisException  # noqa: PLC0415

    pending = sorted(wanted, key=lambda key: _identity_of(wanted[key]) or 0)
    while pending:
        failed = []
        for key in pending:
            try:
                redefine(session, current.get(key), wanted[key])
            except AnalysisException:
                failed.append(key)
        if failed == pending:
            for key in failed:
                redefine(session, current.get(key), None)
            return
        pending = failed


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

    def originals(self, current: Definitions) -> Definitions:
        """Return the definitions that a session would have without the recorded changes."""
        found = {key: self._original(key, current.get(key)) for key in {*current, *self._changes}}
        return {key: each for key, each in found.items() if each is not None}

    def undo(self, session: Any, running_since: Definitions | None) -> None:
        """Restore the originals in a copy, also for the calls that are still running."""
        if self._changes or running_since is not None:
            current = read_definitions(session)
            wanted = self.originals(current if running_since is None else running_since)
            keys = changed_keys(current, wanted)
            redefine_all(session, current, {key: wanted.get(key) for key in keys})

    def _original(self, key: Key, current: Definition | None) -> Definition | None:
        """Return the original, unless the application has changed the definition since."""
        original, left = self._changes.get(key, (current, None))
        return original if left == _identity_of(current) else current


def _identity_of(definition: Definition | None) -> int | None:
    return None if definition is None else definition.identity
