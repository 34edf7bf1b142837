"""Importing the runtime modules in advance: retries, forks and the background thread."""

import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import FunctionType, SimpleNamespace

import pytest

from embedq.support import preloading
from embedq.support.imports import imported_module
from embedq.support.preloading import DelayedLoader, load_runtime_modules
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


@pytest.fixture
def app(tmp_path, monkeypatch):
    """Make `for_jobs` and `for_hosts` the runtime modules. `for_jobs` calls `app.hook()`."""
    app = SimpleNamespace(hook=lambda: None)
    (tmp_path / "for_jobs.py").write_text("import hook_app\nhook_app.hook()\nvalue = 1\n")
    (tmp_path / "for_hosts.py").write_text("value = 2\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "hook_app", app)
    monkeypatch.setattr(preloading, "JOB_MODULES", ("for_jobs",))
    monkeypatch.setattr(preloading, "HOST_MODULES", ("for_hosts",))
    monkeypatch.setattr(preloading, "_has_runtime_modules", False)
    yield app
    for name in ("for_jobs", "for_hosts"):
        sys.modules.pop(name, None)


def loaded():
    return [name for name in ("for_jobs", "for_hosts") if imported_module(name)]


def fail_once(app, error):
    def hook():
        app.hook = lambda: None
        raise error

    app.hook = hook


@pytest.mark.usefixtures("app")
def test_only_a_process_that_can_host_loads_the_modules_of_a_host():
    load_runtime_modules(can_host=False)
    assert loaded() == ["for_jobs"]
    load_runtime_modules()
    assert loaded() == ["for_jobs", "for_hosts"]


def test_unavailable_module_is_skipped(app):
    fail_once(app, ImportError)
    load_runtime_modules()
    assert loaded() == ["for_hosts"]


@pytest.mark.parametrize("error", [OSError, KeyboardInterrupt])
def test_failed_import_is_repeated_by_the_next_call_on_any_thread(app, error):
    fail_once(app, error)
    with pytest.raises(error):
        load_runtime_modules()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(load_runtime_modules).result(10)
    assert loaded() == ["for_jobs", "for_hosts"]


def test_call_that_interrupts_an_import_does_not_deadlock(app):
    app.hook = load_runtime_modules  # as a signal handler would
    load_runtime_modules()
    assert loaded() == ["for_jobs", "for_hosts"]


@pytest.mark.skipif(not hasattr(os, "fork"), reason="only on POSIX")
def test_fork_waits_for_an_import_in_another_thread(app, monkeypatch):
    importing, forking = threading.Event(), threading.Event()
    app.hook = lambda: (importing.set(), forking.wait(TIMEOUT_S))
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(load_runtime_modules, can_host=False)
        assert importing.wait(TIMEOUT_S)
        monkeypatch.setattr(preloading, "detect_fork", forking.set)  # The hook calls it.
        if (pid := os.fork()) == 0:
            try:
                if imported_module("for_jobs"):
                    load_runtime_modules()
            finally:
                os._exit(len(loaded()))
        forking.set()
        assert (os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), result.result()) == (2, None)
        pool.submit(load_runtime_modules).result(10)
    assert loaded() == ["for_jobs", "for_hosts"]


def test_delayed_loader_retries_until_the_import_succeeds(app, monkeypatch):
    monkeypatch.setattr(preloading, "LOAD_DELAY_S", 0.001)
    fail_once(app, OSError)
    loader = DelayedLoader()
    loader.start()
    wait_until(lambda: loaded() == ["for_jobs", "for_hosts"])
    loader.stop()


@pytest.mark.usefixtures("app")
def test_stopped_loader_imports_nothing(monkeypatch):
    monkeypatch.setattr(preloading, "LOAD_DELAY_S", 3600)
    loader = DelayedLoader()
    loader.start()
    loader.stop()
    assert loaded() == []


@pytest.mark.skipif(not hasattr(os, "fork"), reason="only on POSIX")
def test_fork_waits_for_an_import_in_a_function_of_embedq(app, monkeypatch):
    importing, waiting = threading.Event(), threading.Event()
    app.hook = lambda: (importing.set(), waiting.wait(TIMEOUT_S))
    clock = SimpleNamespace(sleep=lambda _: (waiting.set(), wait_until(loaded)))
    monkeypatch.setattr(preloading, "time", clock)

    def first_use():
        import for_jobs  # noqa: F401

    with ThreadPoolExecutor(1) as pool:
        pool.submit(FunctionType(first_use.__code__, {"__name__": "embedq.feature"}))
        assert importing.wait(TIMEOUT_S)
        if (pid := os.fork()) == 0:
            os._exit(len(loaded()))
        waiting.set()
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 1
