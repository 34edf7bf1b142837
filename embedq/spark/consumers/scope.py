"""Direct PySpark's process-wide entry points to the session of the running call.

`getOrCreate()`, `getActiveSession()` and `RDD.toDF()` know one classic session per process, and
PySpark has no extension point for them, so this module wraps them. Outside a call or a factory,
they behave as before. Python does not record which call has started a thread or submitted a
function to a thread pool, so those methods are wrapped as well. The wrappers also pass each
command to the `WriteFence` of its call, and report the application's changes to shared sessions.

The set of wrapped functions is closed. docs/internals/platforms.md lists it.
"""

# ruff: noqa: ANN401, PLC0415, SLF001

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import (
    AbstractContextManager,
    ExitStack,
    closing,
    contextmanager,
    nullcontext,
    suppress,
)
from contextvars import ContextVar
from types import MethodType
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

from embedq.spark.consumers import global_objects, recording, state, subjects
from embedq.spark.consumers.commands import Command, classify_connect, classify_jvm, classify_sql
from embedq.spark.consumers.fence import WriteFence
from embedq.spark.consumers.journal import Key
from embedq.spark.consumers.sharing import WITH_CALLS
from embedq.spark.consumers.wrapping import wrap
from embedq.spark.sessions import is_alive, is_connect
from embedq.support.imports import imported_module

if TYPE_CHECKING:
    from pyspark.sql import SparkSession
    from pyspark.sql.conf import RuntimeConfig

#: The local property through which an `InheritableThread` finds the scope of its parent.
_PROPERTY: Final = "embedq.scope"
_CURRENT: Final[ContextVar[Scope | None]] = ContextVar("embedq.spark.scope", default=None)
_inheritable: dict[str, Scope] = {}
#: The fences of the calls that have not ended, by the key of their scope.
_fences: dict[str, WriteFence] = {}


class _ThreadState(threading.local):
    #: What the thread must call before its next command to the JVM.
    label: Callable[[], None] | None = None
    #: In a pool, the fence of the call that has submitted the running function.
    fence: WriteFence | None = None
    #: True during a command that a wrapper has already classified.
    is_checked = False


_thread: Final = _ThreadState()


class Scope:
    """The session of a running handler, and what the handler has done with it."""

    def __init__(
        self,
        session: SparkSession | None,
        label: Callable[[], AbstractContextManager[object]] | None = None,
        handler: str = "",
        redirection: global_objects.Redirection | None = None,
    ) -> None:
        self.key = uuid4().hex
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
        #: Set in an isolated run.
        self.redirection = redirection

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
    return _inheritable.get(_inherited_key())


def _inherited_key() -> str:
    """Return the key of the scope from which this thread's counterpart in the JVM inherits."""
    with suppress(Exception):  # there is no running context
        from pyspark import SparkContext

        context: Any = SparkContext._active_spark_context
        return context.getLocalProperty(_PROPERTY) or ""
    return ""


def _python_scope() -> Scope | None:
    """Return the running scope that this thread has entered, or in which it was started."""
    scope = _CURRENT.get()
    return scope if scope is not None and scope.is_running else None


def _find_redirection(
    applies: Callable[[global_objects.Redirection], bool],
) -> global_objects.Redirection | None:
    """Return the redirection of this thread's run, if it `applies` to an object."""

    def matches(scope: Scope) -> bool:
        run = scope.redirection
        return run is not None and not scope.has_stopped and applies(run)

    scope = _python_scope()
    if scope is None and any(map(matches, list(_inheritable.values()))):  # saves a round trip
        scope = current_scope()
    return scope.redirection if scope is not None and matches(scope) else None


def _python_fence() -> WriteFence | None:
    """Return the fence of this code. A thread that outlives its call may serve other calls."""
    scope = _CURRENT.get()
    if scope is None:
        return _thread.fence
    return _fences.get(scope.key, _thread.fence)


@contextmanager
def fenced(scope: Scope, fence: WriteFence) -> Iterator[None]:
    """Pass the commands of a scope's threads and `foreachBatch` functions to `fence`."""
    _fences[scope.key] = fence
    try:
        yield
    finally:
        del _fences[scope.key]


@contextmanager
def entered(scope: Scope | None) -> Iterator[None]:
    """Make `scope` the current one in this thread."""
    _wrap_entry_points()
    with _current(scope):
        yield


def outside_calls() -> AbstractContextManager[None]:
    """Hide the current scope. A sandbox runs a child job on the thread of its waiting parent."""
    return _current(Scope(None))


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
    if scope.redirection is not None:
        wrap_global_objects()
    if is_connect(session):
        thread = type(session)._active_session  # type: ignore[attr-defined]
        before, thread.session = getattr(thread, "session", None), session
        try:
            with entered(scope):
                yield
        finally:
            thread.session, scope.is_running = before, False
        return
    _inheritable[scope.key] = scope
    try:
        session.sparkContext.setLocalProperty(_PROPERTY, scope.key)
        with entered(scope):
            yield
    finally:
        scope.is_running = False
        del _inheritable[scope.key]


def _wrap_entry_points() -> None:
    import pyspark
    from pyspark.sql import SparkSession, conf, session as classic

    wrap(SparkSession.Builder, "getOrCreate", _get_or_create)
    wrap(SparkSession, "getActiveSession", _get_active_session, is_class_method=True)
    wrap(conf.RuntimeConfig, "set", _set)
    wrap(SparkSession, "sql", _sql)
    if hasattr(pyspark, "SparkContext"):  # a Connect-only installation has none
        from py4j.java_gateway import GatewayClient

        wrap(GatewayClient, "send_command", _send_command)
        wrap(pyspark.SparkContext, "stop", _stop)
        if state.COPIES:  # otherwise each new session binds `toDF` to itself
            vars(classic)["_monkey_patch_RDD"] = lambda _session: None
            pyspark.RDD.toDF = _to_dataframe  # type: ignore[assignment,method-assign]
    if (connect := imported_module("pyspark.sql.connect.session")) is not None:
        from pyspark.sql.connect.catalog import Catalog

        wrap(connect.SparkSession.Builder, "getOrCreate", _get_or_create)
        wrap(connect.SparkSession, "stop", _stop)
        wrap(connect.SparkSession, "sql", _sql)
        wrap(connect.SparkConnectClient, "execute_command", _execute_command)
        wrap(connect.SparkConnectClient, "_execute", _execute)
        wrap(connect.SparkConnectClient, "to_table", _to_table)
        wrap(connect.RuntimeConf, "set", _set)
        wrap(connect.RuntimeConf, "unset", _unset)
        wrap(connect.DataFrame, "persist", state.record_persist)
        wrap(Catalog, "cacheTable", state.record_cache_table)


def wrap_global_objects() -> None:
    """Let isolated runs redirect global objects, and find the copies that the application uses."""

    def note_use(session: SparkSession) -> None:
        if _python_scope() is None:
            state.USED_OUTSIDE.add(session)

    global_objects.install(_find_redirection, note_use)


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

    # `closing` hides the exception from `contextmanager`, which fails on a frozen dataclass.
    with closing(ExitStack()) as stack:
        stack.enter_context(_current(scope))
        if scope.session is None or is_connect(scope.session):
            label()
        else:
            _thread.label = label
        try:
            return function(*args, **named)
        finally:
            _thread.label = None


def _with_fence(
    fence: WriteFence, function: Callable[..., Any], /, *args: Any, **named: Any
) -> Any:
    """Call a function in a pool. Unlike a thread, it keeps the fence after its call has ended."""
    before, _thread.fence = _thread.fence, fence
    try:
        return function(*args, **named)
    finally:
        _thread.fence = before


def _send_checked(
    send: Callable[[], Any],
    classify: Callable[[], Command | None],
    session: SparkSession | None = None,
) -> Any:
    """Send a command, unless the fence of its call refuses it."""
    if _thread.is_checked or not (_fences or _thread.fence) or (command := classify()) is None:
        return send()
    if (fence := _python_fence() or _fences.get(_inherited_key())) is None:
        return send()
    _thread.is_checked = True
    try:
        return fence.run(command, send, session)
    finally:
        _thread.is_checked = False


def _send_attributed(send: Callable[[], Any], find_subject: Callable[[], Key | None]) -> Any:
    """Send a command. Outside calls, keep its change from counting as that of a shared call."""
    if not WITH_CALLS or _python_scope() is not None:
        return send()
    if (subject := find_subject()) is None or current_scope() is not None:
        return send()
    with outside_calls(), ExitStack() as stack:  # inspecting a session is not a use of it
        for reference in WITH_CALLS.valuerefs():
            if (shared := reference()) is not None:
                stack.enter_context(shared.attributing(subject))
        return send()


def _send_command(
    original: Callable[..., Any], client: Any, /, command: str, *args: Any, **named: Any
) -> Any:
    if (label := _thread.label) is not None:
        _thread.label = None
        label()
    send = functools.partial(original, client, command, *args, **named)
    send = functools.partial(_send_attributed, send, lambda: subjects.of_jvm_call(command))
    return _send_checked(send, lambda: classify_jvm(client, command))


def _execute_command(
    original: Callable[..., Any], client: Any, /, command: Any, *args: Any, **named: Any
) -> Any:
    def execute() -> Any:
        result = original(client, command, *args, **named)
        recording.record(client, command)
        return result

    def send() -> Any:
        return _send_attributed(execute, lambda: subjects.of_connect_command(command))

    return _send_checked(send, lambda: classify_connect(client, command, "command_type"))


def _execute(original: Callable[..., None], client: Any, request: Any) -> None:
    """Record the registration of a function, which does not use `execute_command`."""
    original(client, request)
    recording.record_registration(client, request.plan.command)


def _to_table(
    original: Callable[..., Any], client: Any, /, plan: Any, *args: Any, **named: Any
) -> Any:
    """Check a call such as `catalog.dropTable()`, which Connect sends as a query."""
    request = plan.root.catalog
    send = functools.partial(original, client, plan, *args, **named)
    send = functools.partial(_send_attributed, send, lambda: subjects.of_connect_catalog(request))
    return _send_checked(send, lambda: classify_connect(client, request, "cat_type"))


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
    if (fence := _python_fence()) is not None:
        fn = functools.partial(_with_fence, fence, fn)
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
    send = functools.partial(original, session, *args, **named)
    if not isinstance(statement, str):
        return send()
    send = functools.partial(_send_attributed, send, lambda: subjects.of_sql(statement))
    classify = functools.partial(classify_sql, statement, *args[1:2], **named)
    if (scope := _CURRENT.get()) is not None:
        with scope.executing(session, statement):
            return _send_checked(send, classify, session)
    return _send_checked(send, classify, session)


def _to_dataframe(rdd: Any, schema: Any = None, sampleRatio: Any = None) -> Any:  # noqa: N803
    from pyspark.sql import SparkSession

    return SparkSession.active().createDataFrame(rdd, schema, sampleRatio)


def _set(original: Callable[..., None], conf: RuntimeConfig, key: str, value: object) -> None:
    scope, send = _CURRENT.get(), functools.partial(original, conf, key, value)
    with nullcontext() if scope is None else scope.assigning(conf, key):
        _send_attributed(send, lambda: (subjects.SETTING, key))


def _unset(original: Callable[..., None], conf: RuntimeConfig, key: str) -> None:
    """Wrap `unset` of Spark Connect. With classic Spark, `_send_command` receives the call."""
    _send_attributed(functools.partial(original, conf, key), lambda: (subjects.SETTING, key))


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
    with outside_calls():  # a global session must not stop the client of the run
        original(stopped)
