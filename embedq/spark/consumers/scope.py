"""Direct PySpark's process-wide entry points to the session of the running call.

`getOrCreate()`, `getActiveSession()` and `RDD.toDF()` know one classic session per process, and
PySpark has no extension point for them, so this module wraps them. Outside a call or a factory,
they behave as before. Python does not record which call has started a thread or submitted a
function to a thread pool, so those methods are wrapped as well.

The set of wrapped functions is closed. docs/reference/spark.md lists it.
"""

# ruff: noqa: ANN401, PLC0415, SLF001

from __future__ import annotations

import functools
import logging
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from types import MethodType
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

from embedq.errors import UsageError
from embedq.spark.consumers import state
from embedq.spark.consumers.wrapping import wrap
from embedq.spark.sessions import default_session, is_alive, is_connect
from embedq.support.imports import imported_module

if TYPE_CHECKING:
    from pyspark.sql import SparkSession
    from pyspark.sql.conf import RuntimeConfig

#: The local property through which an `InheritableThread` finds the scope of its parent.
_PROPERTY: Final = "embedq.scope"
_USE_OWN_SESSION: Final = (
    "use the `spark` argument or call getOrCreate() each time, instead of keeping a session in a "
    "global variable or a cache"
)
_CURRENT: Final[ContextVar[Scope | None]] = ContextVar("embedq.spark.scope", default=None)
_inheritable: dict[str, Scope] = {}
#: Its attribute `label` is what the thread must call before its next command to the JVM.
_pending = threading.local()


class Scope:
    """The session of a running handler, and what the handler has done with it."""

    def __init__(
        self,
        session: SparkSession | None,
        label: Callable[[], AbstractContextManager[object]] | None = None,
        handler: str = "",
    ) -> None:
        self.session = session
        self.handler = handler
        #: Labels the Spark jobs of a thread as the handler's, so that they can be cancelled.
        self.label = label
        #: Whether the handler has stopped the session while it was running.
        self.has_stopped = False
        #: Whether it has called `getActiveSession()`.
        self.has_read_active_session = False
        #: False once the call has ended. Its threads can outlive it.
        self.is_running = True

    @property
    def copy(self) -> SparkSession | None:
        """The session, if it is a copy that PySpark would not find by itself."""
        return self.session if self.session in state.COPIES and not self.has_stopped else None

    def get_or_create(
        self, options: Mapping[str, str], original: Callable[[], SparkSession]
    ) -> SparkSession:
        """Implement `getOrCreate()`. `original` calls PySpark's implementation."""
        if self.handler and self.session is not None:
            state.HANDLER_OPTIONS.setdefault(self.session, {}).update(options)
        if (session := self.copy) is None:
            return original()
        state.write_settings(session, options)
        return session

    def assigning(self, _conf: RuntimeConfig, _key: str, /) -> AbstractContextManager[None]:
        """Return a context manager for the assignment of a setting."""
        return nullcontext()

    def executing(self, _session: SparkSession, _sql: str, /) -> AbstractContextManager[None]:
        """Return a context manager for the execution of an SQL statement."""
        return nullcontext()


def current_scope() -> Scope | None:
    """Return the scope of this thread, or of the thread from which it inherits."""
    if (scope := _python_scope()) is not None or not _inheritable:
        return scope
    with suppress(Exception):  # there is no running context
        from pyspark import SparkContext

        context: Any = SparkContext._active_spark_context
        return _inheritable.get(context.getLocalProperty(_PROPERTY))
    return None


def _python_scope() -> Scope | None:
    """Return the running scope that this thread has entered, or in which it was started."""
    scope = _CURRENT.get()
    return scope if scope is not None and scope.is_running else None


@contextmanager
def entered(scope: Scope | None) -> Iterator[None]:
    """Make `scope` the current one in this thread."""
    _wrap_entry_points()
    with _current(scope):
        yield


@contextmanager
def _current(scope: Scope | None) -> Iterator[None]:
    token = _CURRENT.set(scope)
    try:
        yield
    finally:
        _CURRENT.reset(token)


@contextmanager
def activated(scope: Scope, session: SparkSession) -> Iterator[None]:
    """Enter a handler's scope. With Connect, make its session the active one of this thread."""
    wrap(ThreadPoolExecutor, "submit", _submit)
    for cls in (threading.Thread, threading.Timer):  # OpenTelemetry gives each its own method
        if hasattr(cls, "run"):  # otherwise a test has replaced the class
            wrap(cls, "start", _start_thread)
    if is_connect(session):
        thread = type(session)._active_session  # type: ignore[attr-defined]
        before, thread.session = getattr(thread, "session", None), session
        try:
            with entered(scope):
                yield
        finally:
            thread.session, scope.is_running = before, False
        return
    _inheritable[key := uuid4().hex] = scope
    try:
        session.sparkContext.setLocalProperty(_PROPERTY, key)
        with entered(scope):
            yield
    finally:
        scope.is_running = False
        del _inheritable[key]


def _wrap_entry_points() -> None:
    import pyspark
    from pyspark.sql import SparkSession, conf, session as classic

    wrap(SparkSession.Builder, "getOrCreate", _get_or_create)
    wrap(SparkSession, "getActiveSession", _get_active_session, is_class_method=True)
    wrap(conf.RuntimeConfig, "set", _set)
    wrap(SparkSession, "sql", _sql)
    wrap(SparkSession, "table", _query)
    if hasattr(pyspark, "SparkContext"):  # a Connect-only installation has none
        wrap(pyspark.SparkContext, "stop", _stop)
        if state.COPIES:  # otherwise each new session binds `toDF` to itself
            vars(classic)["_monkey_patch_RDD"] = lambda _session: None
            pyspark.RDD.toDF = _to_dataframe  # type: ignore[assignment,method-assign]
    if (connect := imported_module("pyspark.sql.connect.session")) is not None:
        from pyspark.sql.connect.catalog import Catalog

        wrap(connect.SparkSession.Builder, "getOrCreate", _get_or_create)
        wrap(connect.SparkSession, "stop", _stop)
        wrap(connect.SparkSession, "sql", _sql)
        wrap(connect.SparkSession, "table", _query)
        wrap(connect.RuntimeConf, "set", _set)
        wrap(connect.DataFrame, "persist", state.record_persist)
        wrap(Catalog, "cacheTable", state.record_cache_table)


def wrap_catalogs() -> None:
    """Let a factory's scope notice that it selects the database that another has selected."""
    for name in ("pyspark.sql.catalog", "pyspark.sql.connect.catalog"):
        if (module := imported_module(name)) is not None:
            wrap(module.Catalog, "setCurrentCatalog", _select_database)
            wrap(module.Catalog, "setCurrentDatabase", _select_database)


def _in_scope(scope: Scope, function: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    """Call a function on another thread than the handler's, and label its Spark jobs.

    With classic Spark, the labels cost dozens of round trips, so they wait for the function's
    first use of the JVM. They are not kept for the thread's next function, because this one can
    change them, and the next one can belong to the application.
    """

    def label() -> None:
        with suppress(Exception):  # the session has ended, and the function may not need it
            if scope.label is not None:
                stack.enter_context(scope.label())

    with _current(scope), ExitStack() as stack:
        if scope.session is None or is_connect(scope.session):
            label()
        else:
            from py4j.java_gateway import GatewayClient

            wrap(GatewayClient, "send_command", _send_command)
            _pending.label = label
        try:
            return function(*args, **named)
        finally:
            _pending.label = None


def _send_command(original: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    if (label := getattr(_pending, "label", None)) is not None:
        _pending.label = None
        label()
    return original(*args, **named)


def _start_thread(original: Callable[..., None], thread: threading.Thread) -> None:
    if (scope := _python_scope()) is not None and scope.label is not None:
        run = thread.run

        def run_in_scope(_self: threading.Thread) -> None:
            vars(thread).pop("run", None)  # it is a reference cycle
            _in_scope(scope, run)

        # It must be a method, because Sentry calls its function with the thread.
        vars(thread)["run"] = MethodType(run_in_scope, thread)
    original(thread)


def _submit(
    original: Callable[..., Any], pool: object, fn: Callable[..., Any], /, *args: Any, **named: Any
) -> Any:
    if (scope := _python_scope()) is None or scope.label is None:
        return original(pool, fn, *args, **named)
    with _current(Scope(None)):  # a new thread of the pool also runs the functions of other calls
        return original(pool, functools.partial(_in_scope, scope, fn, *args, **named))


def _get_or_create(original: Callable[..., SparkSession], builder: Any) -> SparkSession:
    if (scope := current_scope()) is None:
        return original(builder)
    with entered(Scope(None)):  # one builder delegates to another
        return scope.get_or_create(state.comparable(builder._options), lambda: original(builder))


def _get_active_session(original: Callable[..., Any], cls: Any) -> Any:
    if (scope := current_scope()) is not None:
        scope.has_read_active_session = True
        if scope.copy is not None:
            return scope.copy
    # `createDataFrame()` makes its session the active one of all threads.
    session = original(cls)
    if session in state.COPIES or session == cls._instantiatedSession:  # or an alias of it
        return cls._instantiatedSession
    return session


def _sql(original: Callable[..., Any], session: Any, /, *args: Any, **named: Any) -> Any:
    statement = args[0] if args else named.get("sqlQuery")
    if (scope := _CURRENT.get()) is not None and isinstance(statement, str):
        with scope.executing(session, statement):
            return _query(original, session, *args, **named)
    return _query(original, session, *args, **named)


def _query(original: Callable[..., Any], session: Any, /, *args: Any, **named: Any) -> Any:
    """Report an isolated run that reads the views of another session, as in a global variable."""
    scope = _python_scope()
    if scope is not None and scope.copy in state.RUNS and session is not scope.copy:
        if session in state.RUNS:
            text = f"{scope.handler} has used the session of another isolated run"
            raise UsageError(f"{text}, which has that run's views", hint=_USE_OWN_SESSION)
        if session == default_session():
            _warn_about_original(scope.handler)
    return original(session, *args, **named)


@functools.cache  # warns once
def _warn_about_original(handler: str) -> None:
    logging.getLogger("embedq.spark").warning(
        "%s is isolated, but has used the original Spark session, which all calls share; %s",
        *(handler, _USE_OWN_SESSION),
    )


def _to_dataframe(rdd: Any, schema: Any = None, sampleRatio: Any = None) -> Any:  # noqa: N803
    from pyspark.sql import SparkSession

    return SparkSession.active().createDataFrame(rdd, schema, sampleRatio)


def _set(original: Callable[..., None], conf: RuntimeConfig, key: str, value: object) -> None:
    if (scope := _CURRENT.get()) is not None:
        with scope.assigning(conf, key):
            return original(conf, key, value)
    return original(conf, key, value)


def _select_database(
    original: Callable[..., Any], catalog: Any, /, *args: Any, **named: Any
) -> Any:
    if (scope := _CURRENT.get()) is not None:
        with scope.assigning(catalog._sparkSession.conf, state.DATABASE):
            return original(catalog, *args, **named)
    return original(catalog, *args, **named)


def _stop(original: Callable[..., None], stopped: object) -> None:
    if (scope := current_scope()) is not None and (session := scope.session) is not None:
        is_own = stopped is (session if is_connect(session) else session.sparkContext)
        scope.has_stopped |= is_own and is_alive(session)
    original(stopped)
