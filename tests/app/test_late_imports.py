"""A started broker has imported everything that a job needs.

A later import fails if a deployment has deleted the installed files, if the process has dropped
its privileges, or if no file descriptor is free.
"""

import ast
import os
import shutil
import site
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

import embedq
from tests.processes import STARTUP, run

pytestmark = pytest.mark.slow

PACKAGE = Path(embedq.__file__).parent
APP = Path(__file__).with_name("late_imports_app.py")
#: The application imports these packages itself. A broker does not need them.
OTHER_PACKAGES = {"cli", "contrib", "spark", "testing", "web"}
OTHER_PLATFORM = "posix" if sys.platform == "win32" else "windows"
#: The modules that a started broker may import later, with the reason.
IMPORTED_LATER = {
    "annotationlib": "`inspect` imports it on the Python versions that have it",
    "asgiref.*": "the application has imported Django",
    "cryptography*": "looking for the host of a PostgreSQL store, or becoming it, imports it",
    "django.*": "the application has imported Django",
    "embedq.node.django_test_run": "the application has imported Django",
    "embedq.node.django_tests": "only Django's test environment needs it",
    "embedq.app.folder_watch": "`Queue.watch_folder` imports it",
    "embedq.app.running.lifespan": "it starts the broker",
    "embedq.app.listeners": "`Broker.listen` imports it",
    "embedq.outbox.*": "`Broker.outbox` imports it",
    "embedq.app.running.standby": "a start that meets a host of another release imports it",
    "embedq.app.uwsgi": "`Broker()` imports it in a uWSGI process",
    "embedq.ipc.spark_credentials": "only Spark needs it",
    "embedq.spark.*": "only Spark needs it",
    "embedq.tracing.spans": "`tracing.enable` imports it",
    "embedq.workers.watching.file_watcher": "a folder watch imports it when it starts",
    "embedq.workers.pools.process_pool": "a new worker needs the installed files in any case",
    "multiprocessing*": "a new worker process needs the installed files in any case",
    "psycopg*": "opening a PostgreSQL database imports it",
    "pydantic_core": "the application has imported pydantic",
    "sqlalchemy*": "the application has imported SQLAlchemy",
    "sqlite_utils": "only a migration needs it, and it imports pandas",
}


def is_module(name):
    path = PACKAGE.parent.joinpath(*name.split("."))
    return path.is_dir() or path.with_suffix(".py").exists()


def imported_names(node):
    if isinstance(node, ast.Import):
        yield from (each.name for each in node.names)
    elif isinstance(node, ast.ImportFrom):
        for each in node.names:
            submodule = f"{node.module}.{each.name}"
            yield submodule if is_module(submodule) else node.module


def deferred_imports():
    """Yield the modules of the lazy names, and those that a function of a broker imports."""
    yield from embedq._LAZY.values()
    for path in PACKAGE.rglob("*.py"):
        parts = path.relative_to(PACKAGE).parts
        if parts[0] in OTHER_PACKAGES or OTHER_PLATFORM in parts:
            continue
        source = path.read_text("utf-8")
        if "PLC0415" not in source:  # ruff requires this comment for an import in a function
            continue
        for function in ast.walk(ast.parse(source)):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                for node in ast.walk(function):
                    yield from imported_names(node)


def matching(pattern, names):
    return {name for name in names if fnmatchcase(name, pattern)}


def test_every_deferred_import_is_loaded_at_the_start_or_has_a_reason(tmp_path):
    script = "import embedq, sys\nwith embedq.Broker('q.db'): print(*sys.modules)"
    ended = run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "")
    deferred = set(deferred_imports())
    missing = deferred - set(ended.stdout.split())
    if sys.platform == "win32":
        missing.discard("fcntl")
    for pattern in IMPORTED_LATER:
        assert matching(pattern, deferred), f"remove {pattern} from IMPORTED_LATER"
        missing -= matching(pattern, deferred)
    assert sorted(missing) == [], "add these modules to embedq/support/runtime_modules.py"


def late_imports(folder, location, role):
    environment = {**os.environ, "LOCATION": str(location)}
    program = shutil.copy(APP, folder)
    command = [sys.executable, program, role]
    ended = run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    record = folder / "late-imports.txt"
    return sorted(set(record.read_text("utf-8").split())) if record.exists() else []


def test_client_and_its_host_import_nothing_for_jobs_or_failover(tmp_path, location):
    assert late_imports(tmp_path, location, "client") == []


def test_host_and_its_workers_import_nothing_for_jobs(tmp_path):
    assert late_imports(tmp_path, "q.db", "host") == []


POOL = """
import os, queue, shutil, embedq
broker = embedq.Broker("q.db")

@broker.job(pool="process", concurrency=1)
def crash():
    shutil.rmtree("release")
    os._exit(1)

if __name__ == "__main__":
    notices = queue.SimpleQueue()
    broker.on("worker_refused", notices.put)
    with broker:
        crash.enqueue()
        print(notices.get(timeout=50).fields["error"])
"""


def test_pool_names_the_deleted_installation_that_its_new_worker_needs(tmp_path):
    shutil.copytree(PACKAGE, tmp_path / "release" / "embedq")
    (tmp_path / "app.py").write_text(POOL)
    # Without `site`, the installed package cannot replace the deleted one.
    paths = [str(tmp_path / "release"), str(STARTUP), *site.getsitepackages()]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}
    command = [sys.executable, "-S", "app.py"]
    ended = run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert f"{tmp_path / 'release' / 'embedq'} has been deleted" in ended.stdout


def test_broker_starts_without_an_optional_standard_module(tmp_path):
    script = """
import sys
sys.modules["ssl"] = None
import embedq
broker = embedq.Broker("q.db")
job = broker.job(lambda: 1, name="job")
with broker:
    print(job.enqueue().result(60))
"""
    ended = run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "1\n", "")


CONCURRENT_FIRST_USE = """
import sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from importlib import _bootstrap, machinery
from embedq.broker.engine import Engine

PACKAGE = "embedq.broker.producer_admin"
has_lock = threading.Event()

def create_module(loader, spec):
    # The thread holds the lock of the package, which is not in sys.modules yet.
    if spec.name == PACKAGE and not has_lock.is_set():
        has_lock.set()
        while not _bootstrap._get_module_lock(PACKAGE).waiters:
            time.sleep(0.001)

def import_admin():
    has_lock.wait()
    import embedq.broker.admin

machinery.SourceFileLoader.create_module = create_module
with ThreadPoolExecutor(1) as pool:
    imported = pool.submit(import_admin)
    Engine.producer_admin.func(None)
    imported.result()
"""


def test_one_thread_can_import_admin_while_another_imports_the_part_for_producers(tmp_path):
    command = [sys.executable, "-c", CONCURRENT_FIRST_USE]
    ended = run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "")
