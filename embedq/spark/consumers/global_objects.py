"""Direct a session or DataFrame that outlives a run, as in a global variable, to the current run.

Otherwise the calls would share its views, and it would ignore their settings, such as the
overwrite mode. The objects are not changed, because other threads use them at the same time.
"""

# ruff: noqa: ANN401, SLF001

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final
from weakref import WeakKeyDictionary

from embedq.spark.consumers.wrapping import wrap
from embedq.support.imports import imported_module

#: The members of a session that use its settings, views or functions.
_SESSION_MEMBERS: Final = frozenset({
    "_jsparkSession", "catalog", "conf", "createDataFrame", "dataSource", "emptyDataFrame",
    "range", "read", "readStream", "sql", "streams", "table", "tvf", "udf", "udtf",
})  # fmt: skip
#: The methods among them. If a session has its own attribute with such a name, that is a mock.
_METHODS: Final = frozenset({"createDataFrame", "emptyDataFrame", "range", "sql", "table"})
#: For the session of each run, its ancestor that is not a copy.
_roots: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()


class Redirection:
    """The session of an isolated run, which replaces those from which it was copied."""

    def __init__(self, session: Any, ancestors: Sequence[Any]) -> None:
        self.session, self._ancestors = session, ancestors
        self._datasets: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
        _roots[session] = ancestors[-1]

    def replaces(self, session: Any) -> bool:
        """Return whether a session is an ancestor, or a second Python object for one."""
        return any(vars(session) is vars(each) for each in self._ancestors)

    def replaces_in_frames(self, session: Any) -> bool:
        """Like `replaces`, but include other runs, which can have cached a DataFrame."""
        return session is not self.session and self.replaces(_roots.get(session, session))

    def dataset(self, frame: Any) -> Any:
        """Return an object in the JVM that has the plan of a classic DataFrame, in this run."""
        if (found := self._datasets.get(frame)) is None:
            own = vars(frame)["_jdf"]
            cls = getattr(self.session._jvm, own.getClass().getName())
            found = cls.ofRows(self.session._jsparkSession, own.logicalPlan())
            self._datasets[frame] = found
        return found


#: Returns the redirection of the current thread, if it passes a test.
Lookup = Callable[[Callable[[Redirection], bool]], Redirection | None]


class _FrameAttribute:
    """Replaces `_session` or `_jdf` of DataFrames. The instance still stores its own value."""

    def __init__(self, name: str, lookup: Lookup) -> None:
        self._name, self._lookup = name, lookup

    def __get__(self, frame: Any, _owner: type | None = None) -> Any:
        if frame is None:
            return self
        values = vars(frame)
        if self._name not in values:
            raise AttributeError(self._name)
        session = values.get("_session")
        run = None if session is None else self._lookup(lambda x: x.replaces_in_frames(session))
        if run is None:
            return values[self._name]
        return run.session if self._name == "_session" else run.dataset(frame)

    def __set__(self, frame: Any, value: Any) -> None:
        vars(frame)[self._name] = value

    def __delete__(self, frame: Any) -> None:
        del vars(frame)[self._name]


def install(lookup: Lookup) -> None:
    """Wrap the classes of sessions and DataFrames that have been imported."""

    def get_member(original: Callable[..., Any], session: Any, name: str) -> Any:
        if name in _SESSION_MEMBERS and not (name in _METHODS and name in vars(session)):
            run = lookup(lambda each: each.replaces(session))
            if run is not None:
                return getattr(run.session, name)
        return original(session, name)

    for name in ("pyspark.sql.session", "pyspark.sql.connect.session"):
        if (module := imported_module(name)) is not None:
            wrap(module.SparkSession, "__getattribute__", get_member)
    _install_in_frames(lookup)


def _install_in_frames(lookup: Lookup) -> None:
    def replace(cls: type, *names: str) -> None:
        for name in set(names) - vars(cls).keys():
            setattr(cls, name, _FrameAttribute(name, lookup))

    # Since Spark 4, `pyspark.sql.dataframe` has only the base class.
    for name in ("pyspark.sql.dataframe", "pyspark.sql.classic.dataframe"):
        if (module := imported_module(name)) is not None and hasattr(module.DataFrame, "_jcols"):
            replace(module.DataFrame, "_jdf", "_session")
    if (module := imported_module("pyspark.sql.connect.dataframe")) is not None:
        replace(module.DataFrame, "_session")
