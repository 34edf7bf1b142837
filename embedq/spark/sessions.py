"""Create, check and stop Spark sessions.

PySpark has no public API to detect or replace a dead JVM, or to set a thread's active session, so
this module uses its private attributes. PySpark is imported inside functions, so that the module
loads without it.
"""

# ruff: noqa: SLF001

from __future__ import annotations

import logging
import os
import re
import shutil
import signal
import sys
import tempfile
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import TimeoutExpired
from typing import IO, TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary, WeakSet

from embedq import errors
from embedq.errors import EmbedqError, SparkFailed
from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.spark import settings, stale_objects
from embedq.spark.dependencies import require, require_data_source
from embedq.spark.java import java_home
from embedq.spark.missing_text import keep_missing_text
from embedq.support.imports import imported_module
from embedq.support.locks import new_rlock

if TYPE_CHECKING:
    from pyspark.sql import SparkSession
    from pyspark.sql.streaming.query import StreamingQuery

#: Part of Spark's error message when a Python worker does not start in time.
WORKER_START_TIMEOUT: Final = "failed to connect back"
_QUERY_ATTEMPTS: Final = 8
_registered: WeakSet[SparkSession] = WeakSet()
_defaults: WeakKeyDictionary[SparkSession, Mapping[str, str]] = WeakKeyDictionary()

_log = logging.getLogger("embedq.spark")

#: Serializes session creation, because a process has only one JVM.
SESSION_LOCK: Final = new_rlock()
_JVM_EXIT_TIMEOUT_S: Final = 20

#: Matches an embedq error inside the message of a Spark exception.
_EMBEDQ_ERROR: Final = re.compile(r"embedq\.errors\.(\w+): ([^\n]+)(?:\nhint: ([^\n]+))?")
_MAX_ERROR_CHARS: Final = 500
_MAX_OUTPUT_LINES: Final = 5


def session(
    app_name: str = "embedq", *, master: str | None = None, **conf: object
) -> SparkSession:
    """Return the running Spark session, or start one.

    A new session uses UTC and FAIR scheduling, and logs only errors. With a local master, it also
    binds to loopback, has no web UI, and uses one shuffle partition per core. Under spark-submit,
    the submitted master and JVM options are kept. If SPARK_REMOTE or "spark.remote" is set, the
    session is a Spark Connect client, whose only default is UTC.

    Starting a JVM sets JAVA_HOME (see `java_home`) and, if it is unset, PYSPARK_PYTHON. The
    application's SIGINT handler is preserved.

    Args:
        app_name: The Spark application name.
        master: The master URL, or the `sc://` URL of a Spark Connect server. The setting
            "spark.master" overrides it. Defaults to local mode on all available cores.
        **conf: Spark settings, such as `**{"spark.driver.memory": "2g"}`.

    Returns:
        The session, with `conf` applied.

    Raises:
        MissingExtra: PySpark, pyarrow or a suitable Java is not installed.
        InvalidOption: A setting does not start with "spark.", or both a master and Spark Connect
            are requested.
    """
    requested = settings.requested_settings(master, conf)
    reserve_standard_descriptors()
    require("pyspark", "pyarrow")
    from pyspark.sql import SparkSession  # noqa: PLC0415

    builder = SparkSession.Builder().appName(app_name)
    discard_lost_session()
    if (running := running_session() or _connect_session()) is not None:
        requested.pop(settings.MASTER, None)
        requested.pop(settings.REMOTE, None)
        if is_connect(running):
            builder = type(running).Builder()
        return builder.config(map=dict(requested)).getOrCreate()
    _silence_query_loggers()
    with _preserve_sigint():
        if (url := settings.remote_url(requested)) is not None:
            if url.startswith("local"):  # PySpark starts a server
                _prepare_environment()
            defaults = settings.SQL_DEFAULTS
            chosen = {**defaults, **requested, settings.REMOTE: url}
        else:
            defaults = settings.classic_defaults(requested.get(settings.MASTER))
            chosen = settings.classic_settings(requested)
            if not settings.is_submitted():
                _launch_jvm({"spark.app.name": app_name, **chosen})
        started = builder.config(map=dict(chosen)).getOrCreate()
    keep_missing_text(started)
    _defaults[started] = defaults
    return started


def defaults_of(spark: SparkSession) -> Mapping[str, str]:
    """Return the settings that `session` has chosen, or would have chosen without arguments."""
    return _defaults.get(spark, {})


def _prepare_environment() -> None:
    """Set the environment variables that Spark reads when its JVM starts."""
    os.environ["JAVA_HOME"] = str(java_home())
    os.environ.setdefault("PYSPARK_PYTHON", sys.executable)


def _launch_jvm(chosen: Mapping[str, str]) -> None:
    """Start the JVM, unless that of a stopped session suits the master."""
    from pyspark import SparkConf, SparkContext  # noqa: PLC0415

    _prepare_environment()
    is_idle = SparkContext._active_spark_context is None and SparkContext._jvm is not None
    if is_idle and settings.needs_external_address(chosen):
        system = getattr(SparkContext._jvm, "java.lang.System")
        if system.getProperty(settings.BIND_ADDRESS) == settings.LOOPBACK:
            stop_jvm()  # it would announce the loopback address to the executors
    # These settings become command-line arguments, which other users can read.
    public = [item for item in chosen.items() if not item[0].startswith("spark.executorEnv.")]
    # Other child processes must not inherit the variables, because they may start other drivers.
    variables = settings.launch_variables(chosen)
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        SparkContext._ensure_initialized(conf=SparkConf().setAll(public))
    finally:
        for name in variables.keys() - before.keys():
            os.environ.pop(name, None)
        os.environ.update(before)


def register(spark: SparkSession) -> None:
    """Register the `embedq` format with a classic or Spark Connect session.

    Spark discovers the format automatically if embedq is installed for its Python workers. Call
    this function if embedq was shipped with `--py-files`, and in each thread of your own that uses
    `df.write.format("embedq")`.

    Args:
        spark: The session.

    Raises:
        MissingExtra: PySpark 4.0 or later, or pyarrow, is not installed.
    """
    require_data_source()
    from pyspark.errors import AnalysisException  # noqa: PLC0415

    from embedq.spark.datasource.provider import EmbedqDataSource  # noqa: PLC0415

    spark = spark.dataSource.sparkSession  # in an isolated run, the session of that run
    set_active(spark)
    if spark not in _registered:
        if _uses_other_python(spark):
            spark.sparkContext.pythonExec = sys.executable
        try:
            with _py_files_on_python_path(spark):
                spark.dataSource.register(EmbedqDataSource)
        except AnalysisException as error:
            # Spark 4.0 refuses to replace a data source that it discovered itself.
            if "DATA_SOURCE_ALREADY_EXISTS" not in str(error):
                raise
        _registered.add(spark)


@contextmanager
def _py_files_on_python_path(spark: SparkSession) -> Iterator[None]:
    """Add the archives of `--py-files` to the PYTHONPATH of data sources that the block registers.

    The process that plans a stream's batches looks for these archives in the wrong directory.
    """
    if is_connect(spark) or not spark.sparkContext._python_includes:
        yield
        return
    from pyspark import SparkFiles  # noqa: PLC0415

    context: Any = spark.sparkContext
    paths = [str(Path(SparkFiles.getRootDirectory(), name)) for name in context._python_includes]
    with SESSION_LOCK:
        before = context.environment
        path = os.pathsep.join(filter(None, [*paths, before.get("PYTHONPATH")]))
        context.environment = before | {"PYTHONPATH": path}
        try:
            yield
        finally:
            context.environment = before


def register_if_undiscoverable() -> None:
    """Register the format with the running session if its workers cannot import embedq.

    Called by `Queue.spark_options`, the only embedq code that runs before `format("embedq")`.
    """
    spark = running_session()
    if spark is not None and _uses_other_python(spark):
        register(spark)


def _uses_other_python(spark: SparkSession) -> bool:
    """Return whether local workers default to another Python, as in an unactivated venv."""
    if is_connect(spark) or "PYSPARK_PYTHON" in os.environ:
        return False
    context = spark.sparkContext
    if context.pythonExec != "python3" or not str(context.master).startswith("local"):
        return False
    return Path(shutil.which("python3") or "").parent != Path(sys.executable).parent


def run_query(start: Callable[[], StreamingQuery]) -> StreamingQuery:
    """Start a streaming query and wait until it ends, retrying slow worker starts.

    Spark gives a stream's Python worker a fixed ten seconds to start, which a busy machine can
    exceed. A query that fails for this reason is restarted from its checkpoint, up to seven times.

    Args:
        start: Starts the query; for example `writer.trigger(availableNow=True).start`.

    Returns:
        The finished query.

    Raises:
        StreamingQueryException: The query failed.
    """
    from pyspark.errors import StreamingQueryException  # noqa: PLC0415

    for attempt in range(1, _QUERY_ATTEMPTS + 1):
        query = start()
        try:
            query.awaitTermination()
            break
        except StreamingQueryException as error:
            if WORKER_START_TIMEOUT not in str(error) or attempt == _QUERY_ATTEMPTS:
                raise
        finally:
            query.stop()
    return query


def _silence_query_loggers() -> None:
    """Stop PySpark from logging the query errors that it also raises."""
    for name in ("SQLQueryContextLogger", "DataFrameQueryContextLogger"):
        logger = logging.getLogger(name)
        if logger.level == logging.NOTSET:  # respect a level set by the application
            logger.setLevel(logging.CRITICAL)


@contextmanager
def _preserve_sigint() -> Iterator[None]:
    """Restore the SIGINT handler: PySpark's would cancel all jobs instead of draining."""
    if threading.current_thread() is not threading.main_thread():
        yield  # PySpark installs its handler only on the main thread
        return
    before = signal.getsignal(signal.SIGINT)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def is_connect(spark: SparkSession) -> bool:
    """Return whether the session is a Spark Connect client, which has no local JVM."""
    return any(cls.__module__.startswith("pyspark.sql.connect") for cls in type(spark).__mro__)


def is_alive(spark: SparkSession) -> bool:
    """Check with a round trip whether the session can still run jobs."""
    try:
        if is_connect(spark):
            return not getattr(spark, "is_stopped", False) and bool(
                spark.conf.get("spark.sql.session.timeZone")
            )
        return not spark.sparkContext._jsc.sc().isStopped()
    except Exception:  # noqa: BLE001 - a lost connection raises many different types
        return False


def running_session() -> SparkSession | None:
    """Return this process's classic session if its JVM is running."""
    from pyspark.sql import SparkSession  # noqa: PLC0415

    session: SparkSession | None = SparkSession._instantiatedSession
    return session if session is not None and is_alive(session) else None


def _connect_session() -> SparkSession | None:
    """Return this process's Spark Connect session, without contacting its server."""
    module = imported_module("pyspark.sql.connect.session")
    if module is None:
        return None
    sessions = (module.SparkSession.getActiveSession(), module.SparkSession._default_session)
    return next((s for s in sessions if s is not None and not s.is_stopped), None)


def default_session() -> SparkSession | None:
    """Return the session that `getOrCreate()` would reuse."""
    return _connect_session() or running_session()


def copy_session(spark: SparkSession) -> SparkSession:
    """Return a session with a copy of the settings of a classic one, and otherwise `spark`."""
    if is_connect(spark):
        return spark
    return type(spark)(spark.sparkContext, spark._jsparkSession.cloneSession())


def set_active(session: SparkSession) -> None:
    """Make `session` the active session of the current thread in the JVM.

    `df.write` looks up Python data sources only in the thread's active session. PySpark sets it in
    some calls (`createDataFrame`) but not in others (`range`, `write`).
    """
    if not is_connect(session):
        session._jvm.SparkSession.setActiveSession(session._jsparkSession)  # type: ignore[union-attr]


@contextmanager
def record_queries(spark: SparkSession, tag: str, run_ids: set[str]) -> Iterator[None]:
    """Add the run id of each streaming query that starts under a job tag to `run_ids`.

    Implements the JVM's listener interface directly, because PySpark's StreamingQueryListener
    raises AttributeError while converting the start event of a tagged query (seen in 4.3.0).
    """
    from pyspark.java_gateway import ensure_callback_server_started  # noqa: PLC0415

    context: Any = spark.sparkContext

    class Listener:
        def onQueryStarted(self, event: Any) -> None:  # noqa: ANN401, N802
            # Called on the query's JVM thread, which inherits the tags of the starting thread.
            if tag in context.getJobTags():
                run_ids.add(event.runId().toString())

        def _ignore(self, event: object) -> None:
            pass

        onQueryProgress = onQueryIdle = onQueryTerminated = _ignore  # noqa: N815

        class Java:
            implements = ("org.apache.spark.sql.streaming.PythonStreamingQueryListener",)

    with SESSION_LOCK:
        ensure_callback_server_started(context._gateway)  # type: ignore[no-untyped-call]
    name = "org.apache.spark.sql.streaming.PythonStreamingQueryListenerWrapper"
    listener = getattr(context._jvm, name)(Listener())
    streams = spark._jsparkSession.streams()
    streams.addListener(listener)
    try:
        yield
    finally:
        with suppress(Exception):  # a dead JVM needs no cleanup
            streams.removeListener(listener)


def discard_lost_session() -> None:
    """Clear PySpark's references to a session that has ended without a call of `stop()`.

    Otherwise `getOrCreate()` keeps returning it. A Connect server closes idle sessions, and a JVM
    stops its context after a fatal error.
    """
    from pyspark.sql import SparkSession  # noqa: PLC0415

    while (remote := _connect_session()) is not None and not is_alive(remote):
        remote.client.close()
    if (module := imported_module("pyspark.sql.connect.session")) is not None:
        default = module.SparkSession._default_session
        if default is not None and default.is_stopped:
            module.SparkSession._default_session = None
    if running_session() is None:
        with SESSION_LOCK:
            discard_dead_jvm()
            if (classic := SparkSession._instantiatedSession) and not is_alive(classic):
                with suppress(Exception):  # the JVM may be exiting
                    classic.stop()


def discard_dead_jvm() -> None:
    """Clear PySpark's references to a JVM that no longer responds.

    Otherwise `getOrCreate()` keeps using the dead gateway and always fails.
    """
    from pyspark.sql import SparkSession  # noqa: PLC0415

    try:
        from pyspark import SparkContext  # noqa: PLC0415
    except ImportError:  # a Connect-only installation has no JVM
        return

    with SESSION_LOCK:
        gateway = SparkContext._gateway
        if gateway is None or _responds(gateway):
            return
        context = SparkContext._active_spark_context
        server = getattr(context, "_accumulatorServer", None)
        if server is not None:
            with suppress(Exception):
                server.shutdown()
        with suppress(Exception):
            gateway.shutdown()
        process = getattr(gateway, "proc", None)
        if process is not None:
            # An unresponsive JVM must release its ports and files.
            with suppress(OSError):
                process.kill()
            with suppress(Exception):
                process.wait(10)
        SparkContext._gateway = None
        SparkContext._jvm = None
        SparkContext._active_spark_context = None
        SparkSession._instantiatedSession = None
        SparkSession._activeSession = None
        stale_objects.invalidate(gateway)
        _log.info("discarded the connection to a Spark JVM that has exited")


def stop_jvm() -> None:
    """Stop the session, its JVM and the JVM's child processes.

    PySpark alone leaves the JVM running until after the Python process exits.
    """
    from pyspark.sql import SparkSession  # noqa: PLC0415

    try:
        from pyspark import SparkContext  # noqa: PLC0415
    except ImportError:  # a Connect-only installation has no JVM
        return

    session = SparkSession._instantiatedSession
    if session is not None:
        # PySpark raises or warns if the JVM has died or a call was interrupted.
        with suppress(Exception), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            session.stop()
    gateway = SparkContext._gateway
    process = getattr(gateway, "proc", None)
    if process is not None:
        with suppress(OSError):
            process.stdin.close()  # the JVM exits at end of input
        try:
            process.wait(_JVM_EXIT_TIMEOUT_S)
        except TimeoutExpired:
            process.kill()
            process.wait(_JVM_EXIT_TIMEOUT_S)
    discard_dead_jvm()


def _responds(gateway: object) -> bool:
    try:
        getattr(gateway.jvm, "java.lang.System").nanoTime()  # type: ignore[attr-defined]
    except Exception:  # noqa: BLE001 - see is_alive
        return False
    return True


@contextmanager
def temporary_session(app_name: str, conf: dict[str, str]) -> Iterator[SparkSession]:
    """Yield the running session, or start one that is stopped when the block exits.

    A new session prints nothing unless EMBEDQ_DEBUG is set. embedq errors that Spark wrapped are
    raised as their original class, and other Spark errors as SparkFailed.
    """
    require("pyspark", "pyarrow")
    existing = running_session() or _connect_session()
    if existing is not None:
        with _translate_errors():
            yield existing
        return
    quiet = not os.environ.get("EMBEDQ_DEBUG")
    with _silence_py4j(quiet=quiet), _translate_errors():
        try:
            yield _start(app_name, conf, quiet=quiet)
        finally:
            if (client := _connect_session()) is not None:
                with suppress(Exception):  # the server may be unreachable
                    client.stop()
            # This also stops a JVM that is still starting.
            stop_jvm()


def _start(app_name: str, conf: dict[str, str], *, quiet: bool) -> SparkSession:
    if not quiet:
        return session(app_name, master=None, **conf)
    with tempfile.TemporaryFile() as captured:
        try:
            # The JVM and its Python workers inherit the redirected descriptor.
            with _redirect_stderr(captured):
                spark = session(app_name, master=None, **conf)
        except EmbedqError:
            raise
        except Exception as error:
            captured.seek(0)
            lines = captured.read().decode("utf-8", "replace").strip().splitlines()
            output = " / ".join(lines[-_MAX_OUTPUT_LINES:])
            raise SparkFailed(f"Spark failed to start: {error}. Output: {output}") from error
    if not is_connect(spark):
        # Failures are raised as exceptions, so the log would only repeat them.
        spark.sparkContext.setLogLevel("OFF")
    return spark


@contextmanager
def _redirect_stderr(file: IO[bytes]) -> Iterator[None]:
    """Redirect file descriptor 2 to `file` for the duration of the block."""
    try:
        saved = os.dup(2)
    except OSError:  # stderr is closed
        yield
        return
    try:
        if sys.stderr is not None:
            with suppress(OSError):
                sys.stderr.flush()
        os.dup2(file.fileno(), 2)
        yield
    finally:
        os.dup2(saved, 2)
        os.close(saved)


@contextmanager
def _silence_py4j(*, quiet: bool) -> Iterator[None]:
    """Suppress the messages about interrupted calls that py4j sends to the root logger."""
    root = logging.getLogger()

    def not_from_py4j(record: logging.LogRecord) -> bool:
        return "py4j" not in record.pathname

    if quiet:
        root.addFilter(not_from_py4j)
    try:
        yield
    finally:
        root.removeFilter(not_from_py4j)


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if not _is_from_spark(error):
            raise
        raise _unwrap_error(error) from error


def _is_from_spark(error: Exception) -> bool:
    return any(cls.__module__.startswith(("pyspark.", "py4j.")) for cls in type(error).__mro__)


@contextmanager
def expose_embedq_errors() -> Iterator[None]:
    """Shorten a Spark exception that wraps an embedq error, and add that error's class.

    The new exception is an instance of both classes, and its text names the embedq class, because
    existing programs catch Spark's exception and search its text.
    """
    try:
        yield
    except EmbedqError:
        raise
    except Exception as error:
        if not _is_from_spark(error) or isinstance(inner := _unwrap_error(error), SparkFailed):
            raise
        text = f"{errors.__name__}.{type(inner).__name__}: {inner}"
        members = {"__module__": type(error).__module__, "__str__": lambda _: text}
        kind = type(type(error).__name__, (type(inner), type(error)), members)
        # The constructors of the two classes take different arguments, so neither is called.
        combined: Exception = type(inner).__new__(kind)
        combined.args = inner.args
        vars(combined).update(vars(error) | vars(inner))
        raise combined from None


def _unwrap_error(error: Exception) -> EmbedqError:
    """Return the embedq error that a Spark exception wraps, or SparkFailed."""
    text = str(error)
    match = _EMBEDQ_ERROR.search(text)
    kind = getattr(errors, match[1], None) if match else None
    if match is not None and isinstance(kind, type) and issubclass(kind, EmbedqError):
        return kind(match[2], hint=match[3])
    first = text.strip().partition("\n")[0][:_MAX_ERROR_CHARS]
    return SparkFailed(f"{type(error).__name__}: {first}")
