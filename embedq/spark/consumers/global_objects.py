"""Direct the Spark objects that outlive a run, as in a global variable, to the current run.

Otherwise the calls would share the views of their session, and they would ignore the settings of a
call, such as the overwrite mode. The objects are not changed, because other threads use them at
the same time.
"""

# ruff: noqa: ANN401, SLF001

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final
from weakref import WeakKeyDictionary

from embedq.spark.consumers.listings import Listing
from embedq.spark.consumers.rebinding import Rebinder
from embedq.spark.consumers.wrapping import wrap
from embedq.spark.sessions import is_connect
from embedq.support.imports import imported_module

#: The members of a session that use its settings, views or functions.
_SESSION_MEMBERS: Final = frozenset({
    "_jsparkSession", "_session_id", "catalog", "conf", "createDataFrame", "dataSource",
    "emptyDataFrame", "range", "read", "readStream", "sql", "streams", "table", "tvf", "udf",
    "udtf",
})  # fmt: skip
#: The methods among them. If a session has its own attribute with such a name, that is a mock.
_METHODS: Final = frozenset({"createDataFrame", "emptyDataFrame", "range", "sql", "table"})
#: For the session of each run and its parts, the ancestor that is not a copy.
_roots: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()


def _parts(session: Any) -> list[Any]:
    """Return a session, and those of its objects that do not refer to it."""
    if is_connect(session):
        return [session, session.client]
    return [session, session.conf, session.streams]


class Redirection:
    """The session of an isolated run, which replaces its ancestors and those of other runs."""

    def __init__(
        self, session: Any, ancestors: Sequence[Any], listings: Sequence[Listing]
    ) -> None:
        """`listings` has those of the session's views."""
        self.rebinder = Rebinder(session, listings)
        self.session, self._root, self._own = session, ancestors[-1], _parts(session)
        self._inherited = [part for each in ancestors for part in _parts(each)]
        #: For each DataFrame, reader and writer, its own object in the JVM and that of this run.
        self.rebound: WeakKeyDictionary[Any, tuple[Any, Any]] = WeakKeyDictionary()
        _roots.update(dict.fromkeys(self._own, self._root))

    def inherits(self, part: Any) -> bool:
        """Return whether an object is an ancestor, an alias of one, or a part of one."""
        return part in self._inherited

    def replaces(self, part: Any) -> bool:
        """Like `inherits`, but include other runs, whose objects a cache can have kept."""
        return part not in self._own and (self.inherits(part) or _roots.get(part) is self._root)


#: Returns the redirection of the current thread, if it passes a test.
Lookup = Callable[[Callable[[Redirection], bool]], Redirection | None]


class _Attribute:
    """An attribute that has another value in a run. The instance still stores its own value.

    `owner` names the attribute with the instance's session or client, unless the instance is
    itself a part of a session. `replacement` receives the session of the run.
    """

    def __init__(self, owner: str | None, replacement: Callable[[Any], Any]) -> None:
        self._owner, self._replacement = owner, replacement

    def attach(self, cls: type, name: str, lookup: Lookup) -> None:
        """Add this descriptor to a class that lacks it."""
        if name not in vars(cls):
            self._name, self._lookup = name, lookup
            setattr(cls, name, self)

    def _run(self, instance: Any) -> Redirection | None:
        owner = instance if self._owner is None else vars(instance).get(self._owner)
        return None if owner is None else self._lookup(lambda run: run.replaces(owner))

    def _in_run(self, run: Redirection, _instance: Any, /) -> Any:
        return self._replacement(run.session)

    def __get__(self, instance: Any, _cls: type | None = None) -> Any:
        if instance is None:
            return self
        if self._name not in vars(instance):
            raise AttributeError(self._name)
        run = self._run(instance)
        return vars(instance)[self._name] if run is None else self._in_run(run, instance)

    def __set__(self, instance: Any, value: Any) -> None:
        vars(instance)[self._name] = value

    def __delete__(self, instance: Any) -> None:
        del vars(instance)[self._name]


class _JavaAttribute(_Attribute):
    """An object in the JVM, of which each run makes a copy with `rebind`."""

    def __init__(self, owner: str, rebind: Callable[[Rebinder, Any], Any]) -> None:
        self._owner, self._rebind = owner, rebind

    def _in_run(self, run: Redirection, instance: Any, /) -> Any:
        own, found = vars(instance)[self._name], run.rebound.get(instance)
        if found is None or found[0] is not own:
            found = run.rebound[instance] = (own, self._rebind(run.rebinder, own))
        return found[1]


class _BuilderAttribute(_JavaAttribute):
    """The object of a reader or writer, which methods such as `option()` assign again."""

    def __init__(self) -> None:
        super().__init__("_spark", Rebinder.builder)

    def __set__(self, instance: Any, value: Any) -> None:
        if self._name in vars(instance) and (run := self._run(instance)) is not None:
            run.rebound[instance] = (vars(instance)[self._name], value)
        else:
            super().__set__(instance, value)


def _session_attribute() -> _Attribute:
    return _Attribute("_session", lambda session: session)


def _client_attribute() -> _Attribute:
    return _Attribute("_client", lambda session: session.client)


#: By their module in `pyspark.sql`, class and name. All other objects use their session each time.
_ATTRIBUTES: Final = {
    ("classic.dataframe", "DataFrame", "_session"): _session_attribute(),
    ("classic.dataframe", "DataFrame", "_jdf"): _JavaAttribute("_session", Rebinder.dataset),
    ("conf", "RuntimeConfig", "_jconf"): _Attribute(None, lambda run: run.conf._jconf),
    ("catalog", "Catalog", "_jcatalog"): _Attribute(
        "_sparkSession", lambda run: run.catalog._jcatalog
    ),
    ("streaming.query", "StreamingQueryManager", "_jsqm"): _Attribute(
        None, lambda run: run.streams._jsqm
    ),
    ("readwriter", "DataFrameReader", "_jreader"): _BuilderAttribute(),
    ("readwriter", "DataFrameWriter", "_jwrite"): _BuilderAttribute(),
    ("readwriter", "DataFrameWriterV2", "_jwriter"): _BuilderAttribute(),
    ("merge", "MergeIntoWriter", "_jwriter"): _BuilderAttribute(),
    ("streaming.readwriter", "DataStreamReader", "_jreader"): _BuilderAttribute(),
    ("streaming.readwriter", "DataStreamWriter", "_jwrite"): _BuilderAttribute(),
    ("connect.dataframe", "DataFrame", "_session"): _session_attribute(),
    ("connect.conf", "RuntimeConf", "_client"): _client_attribute(),
    ("connect.merge", "MergeIntoWriter", "_client"): _client_attribute(),
}


def install(lookup: Lookup, on_use: Callable[[Any], None]) -> None:
    """Wrap the classes that have been imported. `on_use` receives each session that is used."""

    def get_member(original: Callable[..., Any], session: Any, name: str) -> Any:
        if name != "_client" and name not in _SESSION_MEMBERS:
            return original(session, name)
        on_use(session)
        run = None
        if name == "_client":  # the finalizer of another run's session closes its client
            run = lookup(lambda each: each.inherits(session))
        elif not (name in _METHODS and name in vars(session)):
            run = lookup(lambda each: each.replaces(session))
        return original(session, name) if run is None else getattr(run.session, name)

    for name in ("pyspark.sql.session", "pyspark.sql.connect.session"):
        if (module := imported_module(name)) is not None:
            wrap(module.SparkSession, "__getattribute__", get_member)
    for (path, cls, name), attribute in _ATTRIBUTES.items():
        if (module := _imported_sql_module(path)) is not None:
            attribute.attach(getattr(module, cls), name, lookup)


def _imported_sql_module(path: str) -> Any:
    if path == "classic.dataframe":  # before Spark 4, `pyspark.sql.dataframe` has that class
        base = imported_module("pyspark.sql.dataframe")
        if base is not None and hasattr(base.DataFrame, "_jcols"):
            return base
    return imported_module(f"pyspark.sql.{path}")
