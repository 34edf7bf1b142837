"""Shared fixtures, test ordering and Hypothesis settings."""

import faulthandler
import gc
import os
import shutil
import signal
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

import hypothesis
import pytest

# Registers assertion rewriting for the conformance suites before any test imports them.
import tests.conformance.assertions  # noqa: F401
from embedq import Broker
from embedq.app.broker import _brokers
from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from embedq.ipc.rpc import method_specs
from embedq.platform.processes import python_command
from tests import processes, released, routes
from tests.app.postgres_cluster import client_location
from tests.platforms import MACOS, WINDOWS, needs
from tests.postgres import Server, find_programs
from tests.postgres_tls import TlsServer
from tests.storages import NAMES, SQLITE, Postgres

# pytest shows the values in a failed assertion of a support module only if it is named here.
pytest.register_assert_rewrite(
    "tests.app.harness",
    "tests.app.remote_setup",
    "tests.compat.released_processes",
    "tests.jobs.django_project",
    "tests.reliability.prefetch_crashes",
    "tests.spark.view_checks",
    "tests.storage.scans",
    "tests.transports.phpmq.vector_checks",
    "tests.transports.tmq.commands",
    "tests.transports.tmq.dialect",
    "tests.workers.frozen_errors",
    "tests.jobs.workflows.redrives",
)

IN_CI = bool(os.environ.get("CI"))

# Container images often disable bytecode caching, which doubles the start-up time of every
# subprocess.
if os.environ.pop("PYTHONDONTWRITEBYTECODE", None):
    sys.dont_write_bytecode = False

os.environ["PYTHONPATH"] = os.pathsep.join(
    filter(None, [os.environ.get("PYTHONPATH"), str(processes.STARTUP)])
)

if WINDOWS:
    from tests.startup import windows_signals

    if not hasattr(signal, "SIGKILL"):
        windows_signals.install()
    # The launcher of a virtual environment would stand between a test and its subprocess.
    sys.executable, launcher = python_command(sys.executable)
    os.environ.update(launcher)
    collect_ignore = ["spark"]

# Background jobs of a shell ignore SIGINT, and subprocesses would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Deadlines are meaningless on a shared machine. CI uses fixed examples, so that its failures are
# reproducible.
hypothesis.settings.register_profile(
    "here", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.register_profile(
    "ci", hypothesis.settings.get_profile("here"), derandomize=True, print_blob=True
)
hypothesis.settings.load_profile("ci" if IN_CI else "here")

# Signal handlers that every test must restore.
ORIGINAL_HANDLERS = {
    number: signal.getsignal(number)
    for number in signal.Signals
    if number.name in {"SIGINT", "SIGTERM", "SIGHUP", "SIGCHLD", "SIGBREAK"}
}

# Prefixes of skip reasons that describe the platform rather than a missing tool.
ALLOWED_SKIPS = ("only on ",)

# Long tests run first, so that no core is idle at the end.
LONG = ("slow", "long", "reliability")


@pytest.fixture(autouse=True, scope="session")
def rpc_signatures():
    """Cache the signatures of `Admin`, which a test can patch before the first host starts."""
    method_specs()


@pytest.fixture(autouse=True, scope="session")
def keep_earlier_runs():
    """Keep a nested pytest from removing the files of earlier runs, which can take minutes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTEST_ADDOPTS", "-o tmp_path_retention_count=1000000", prepend=" ")
        yield


@pytest.fixture(autouse=True, scope="module")
def forget_brokers():
    """Hide a module's brokers from later sandboxes, which would run their schedules."""
    before = set(_brokers)
    yield
    for each in set(_brokers) - before:
        del _brokers[each]


@pytest.fixture
def clock():
    return VirtualClock()


@pytest.fixture
def paused_gc():
    """For tests that reach the recursion limit, where the finalizers of older garbage fail."""
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def path(tmp_path):
    """The path of a database file that does not exist yet."""
    return tmp_path / "q.db"


@pytest.fixture
def broker(request, clock):
    """A running broker, by default in memory and on the system clock.

    The `broker` mark takes `file=True`, `virtual_time=True` and the options of `Broker`.
    """
    options = dict(_mark(request, "broker").kwargs)
    location = request.getfixturevalue("path") if options.pop("file", False) else ":memory:"
    if options.pop("virtual_time", False):
        options["clock"] = clock
    with Broker(location, **options) as running:
        yield running


@pytest.fixture
def queue(request, broker):
    """An existing queue. The `queue` mark takes its name ("q"), type (bytes) and options."""

    def create(name="q", body_type=bytes, **options):
        created = broker.queue(name, body_type, **options)
        created.stats()
        return created

    mark = _mark(request, "queue")
    return create(*mark.args, **mark.kwargs)


def _mark(request, name):
    return request.node.get_closest_marker(name, getattr(pytest.mark, name).mark)


@pytest.fixture
def engine(clock):
    """An in-memory engine on the virtual clock, without its maintenance thread."""
    with open_engine(":memory:", clock=clock, maintenance=False) as opened:
        yield opened


@pytest.fixture
def remote(tmp_path):
    """Starts a host with a TCP endpoint, and its clients."""
    from tests.app.remote_setup import RemoteSetup

    with ExitStack() as stack:
        yield RemoteSetup(tmp_path, stack)


@pytest.fixture
def spans():
    """Enable tracing, and return a function that lists the finished spans of a kind."""
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    from embedq import tracing

    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracing.enable(provider)
    yield lambda kind: [span for span in exporter.get_finished_spans() if span.kind is kind]
    tracing.disable()


def _postgres_programs():
    pytest.importorskip("psycopg")
    programs = find_programs()
    if programs is None:
        pytest.skip("the PostgreSQL server is not installed: initdb was not found")
    return programs


@pytest.fixture(scope="session")
def postgres():
    with Server(_postgres_programs()) as server:
        yield server


@pytest.fixture(scope="session")
def postgres_with_tls():
    programs = _postgres_programs()
    openssl = shutil.which("openssl") or pytest.skip("openssl is not installed")
    with TlsServer(programs, openssl) as server:
        yield server


@pytest.fixture
def postgres_url(postgres):
    """The URL of a schema that does not exist yet."""
    return postgres.new_schema()


@pytest.fixture(scope="session")
def postgres_storage(postgres):
    with closing(Postgres(postgres)) as storage:
        yield storage


@pytest.fixture(params=NAMES)
def storage(request):
    """Runs a test on SQLite and on PostgreSQL. See `tests.storages`."""
    return SQLITE if request.param == "sqlite" else request.getfixturevalue("postgres_storage")


@pytest.fixture
def location(storage, path):
    """The path or URL of an empty database."""
    if storage.is_postgres:
        with storage.database() as url:
            yield url
    else:
        yield path


@pytest.fixture(params=routes.NAMES)
def route(request, monkeypatch):
    """Runs a test with clients on the local socket, and through PostgreSQL. See `tests.routes`."""
    if request.param == "database":
        monkeypatch.setenv("EMBEDQ_ENDPOINT", "off")
    return request.param


@pytest.fixture
def host_path(request, route, path, monkeypatch):
    """The path or URL of an empty database, for the host."""
    connection = getattr(request, "param", None)
    if route != "database":
        yield path
    elif connection == "tls":
        yield request.getfixturevalue("postgres_with_tls").new_schema()
    elif connection == "pgbouncer":
        program = shutil.which("pgbouncer") or pytest.skip("pgbouncer is not installed")
        server = request.getfixturevalue("postgres")
        monkeypatch.setattr("embedq.storage.postgres.driver._session_proxies", set())
        with server.pgbouncer(program, pool_mode="session") as convert:
            yield convert(server.new_schema())
    else:
        with request.getfixturevalue("postgres_storage").database() as url:
            yield url


@pytest.fixture
def client_path(host_path, route):
    """The same database, for a client that must use `route`."""
    return client_location(host_path, route)


@pytest.fixture
def sandbox_storage(storage, monkeypatch):
    """Makes a sandbox store its database in `storage`. It then records no messages."""

    def open_store():
        from embedq.storage.postgres.store import open_postgres_store

        with storage.database() as url:
            store = open_postgres_store(url, durability="normal")
        store.recorded = {}
        return store

    if storage.is_postgres:
        monkeypatch.setattr("embedq.testing.database.RecordingStore", open_store)
    return storage


@pytest.fixture(scope="session")
def releases_folder(request, tmp_path_factory):
    """The directory in which all xdist workers share the releases and their bytecode."""
    base = tmp_path_factory.getbasetemp()
    return base.parent if hasattr(request.config, "workerinput") else base


@pytest.fixture(scope="session")
def release_envs(releases_folder):
    """For each released version, the environment in which a subprocess imports that release.

    Start the subprocess outside the checkout, because its working directory is searched first.
    """
    return {each: released.environment(releases_folder / each, each) for each in released.COMMITS}


@pytest.fixture(scope="session")
def released_env(release_envs):
    """The environment of release 0.1.0."""
    return release_envs["0.1.0"]


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    _fix_default_examples(config)
    _shorten_temporary_paths(config)


def _fix_default_examples(config: pytest.Config) -> None:
    """Give the default tests the Hypothesis examples of CI. Other runs try random ones."""
    tiers = config.pluginmanager.get_plugin("tests.tiers")
    has_jitter = config.pluginmanager.has_plugin("tests.jitter")
    if tiers is not None and tiers.tier_of(config) == "default" and not has_jitter:
        hypothesis.settings.load_profile("ci")


def _shorten_temporary_paths(config: pytest.Config) -> None:
    """Put `tmp_path` under /tmp on macOS, where the default is too long for a socket's path."""
    if MACOS and not config.option.basetemp:
        # /tmp is a link to /private/tmp. The longer prefix gives the emulation the same length.
        prefix = "embedq-" if Path("/tmp").is_symlink() else "embedq-private-"
        folder = config.option.basetemp = tempfile.mkdtemp(prefix=prefix, dir="/tmp")
        config.add_cleanup(lambda: shutil.rmtree(folder, ignore_errors=True))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run Spark tests first, so that few xdist workers start a JVM, and other long tests next."""
    items.sort(key=_sort_key)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Keep PostgreSQL tests out of the fast selections, and skip what Windows cannot run."""
    if "postgres" in getattr(item, "fixturenames", ()):
        item.add_marker(pytest.mark.slow)
        item.add_marker(pytest.mark.system)
    if WINDOWS and item.get_closest_marker("spark"):
        item.add_marker(needs("a tested Spark installation"))
    if WINDOWS and item.get_closest_marker("system"):
        item.add_marker(needs("the Unix programs that the test runs"))


def pytest_collection_finish() -> None:
    """Keep the collected tests out of garbage collections, which they would slow down tenfold."""
    gc.collect()
    gc.freeze()


def _sort_key(item: pytest.Item) -> int:
    if item.get_closest_marker("spark"):
        return 0
    return 1 if any(item.get_closest_marker(name) for name in LONG) else 2


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test without its programs, and let a timeout mark replace faulthandler's timeout."""
    for program in (name for mark in item.iter_markers("system") for name in mark.args):
        if shutil.which(program) is None:
            pytest.skip(f"{program} is not installed")
    mark = item.get_closest_marker("timeout")
    if mark is not None and mark.args and mark.args[0] > float(item.config.getini("timeout")):
        faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item):
    """Fail a test that leaves a signal handler installed."""
    result = yield
    for number, before in ORIGINAL_HANDLERS.items():
        if (left := signal.getsignal(number)) is not before:
            signal.signal(number, before)
            pytest.fail(f"{item.nodeid} left a handler of {number.name}: {left!r}")
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]):
    """Turn skips into failures in CI, where all tools are installed."""
    report = yield
    if not (IN_CI and report.skipped) or hasattr(report, "wasxfail"):
        return report
    reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
    reason = reason.removeprefix("Skipped: ")
    if not reason.startswith(ALLOWED_SKIPS):
        report.outcome = "failed"
        report.longrepr = f"{item.nodeid} was skipped in CI ({call.when}): {reason}"
    return report


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Print failures at once in CI, because a run that exceeds its time limit has no summary."""
    if IN_CI and report.failed:
        text = f"\nFAILED {report.nodeid}\n{report.longreprtext}\n"
        sys.stdout.write(text.encode("ascii", "backslashreplace").decode())
        sys.stdout.flush()
