"""The first use of a lazy module, and the rules for declaring one."""

import ast
import importlib
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

import embedq
from embedq.errors import UsageError
from embedq.support import preloading
from embedq.support.preloading import DelayedLoader, lazy_module, load_lazy_modules
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

SOURCES = {
    path: source
    for path in sorted(Path(embedq.__file__).parent.rglob("*.py"))
    if "= lazy_module(" in (source := path.read_text("utf-8"))
}


@pytest.fixture
def app(tmp_path, monkeypatch):
    """A namespace with the lazy modules `first` and `second`. `first` calls `app.hook()`."""
    app = SimpleNamespace(hook=lambda: None)
    (tmp_path / "lazy_first.py").write_text("import lazy_app\nlazy_app.hook()\nvalue = 1\n")
    (tmp_path / "lazy_second.py").write_text("from lazy_first import value\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "lazy_app", app)
    monkeypatch.setattr(preloading, "_pending", {})
    monkeypatch.setattr(preloading, "_is_eager", False)
    app.first = lazy_module("lazy_first", vars(app))
    app.second = lazy_module("lazy_second", vars(app))
    yield app
    for name in ("lazy_first", "lazy_second"):
        sys.modules.pop(name, None)


def fail_once(app, error):
    def hook():
        app.hook = lambda: None
        raise error

    app.hook = hook


def test_first_use_replaces_the_placeholder_with_the_module(app):
    assert not hasattr(app.first, "__wrapped__")
    assert "lazy_first" not in sys.modules
    assert app.first.value == 1
    assert app.first is sys.modules["lazy_first"]
    assert "lazy_second" not in sys.modules


@pytest.mark.parametrize("error", [OSError, ImportError, KeyboardInterrupt])
def test_failed_import_is_repeated_by_the_next_use_on_any_thread(app, error):
    fail_once(app, error)
    with pytest.raises(error):
        _ = app.first.value
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(lambda: app.first.value).result(10) == 1


def test_threads_wait_for_the_complete_module(app):
    arrived = []
    app.hook = lambda: wait_until(lambda: len(arrived) == 4)

    def use(name):
        module = getattr(app, name)
        arrived.append(name)
        return module.value

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(use, ["first", "second"] * 2)) == [1] * 4


@pytest.mark.parametrize("name", ["first", "second"])
def test_use_that_interrupts_the_import_gets_no_incomplete_module(app, name):
    def handler():
        with pytest.raises(UsageError, match="signal handler"):
            _ = getattr(app, name).value
        app.hook = None

    app.hook = handler
    assert (app.first.value, app.second.value, app.hook) == (1, 1, None)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="only on POSIX")
def test_fork_waits_for_an_import_in_another_thread(app, monkeypatch):
    importing, forking = threading.Event(), threading.Event()
    app.hook = lambda: (importing.set(), forking.wait(TIMEOUT_S))
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(lambda: app.first.value)
        assert importing.wait(TIMEOUT_S)
        monkeypatch.setattr(preloading, "detect_fork", forking.set)  # The hook calls it.
        if (pid := os.fork()) == 0:
            os._exit(getattr(sys.modules["lazy_first"], "value", 0) and app.second.value)
        forking.set()
        assert (os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), result.result()) == (1, 1)
        assert pool.submit(lambda: app.second.value).result(10) == 1


def test_long_running_process_has_no_placeholders(app):
    load_lazy_modules()
    assert (app.first, app.second) == (sys.modules["lazy_first"], sys.modules["lazy_second"])
    del sys.modules["lazy_second"]
    assert lazy_module("lazy_second", {}) is sys.modules["lazy_second"]
    assert not preloading._pending


def test_delayed_loader_retries_until_the_import_succeeds(app, monkeypatch):
    monkeypatch.setattr(preloading, "LOAD_DELAY_S", 0.001)
    fail_once(app, OSError)
    loader = DelayedLoader()
    loader.start()
    wait_until(lambda: app.second is sys.modules.get("lazy_second"))
    loader.stop()


def test_stopped_loader_imports_nothing(app, monkeypatch):
    monkeypatch.setattr(preloading, "LOAD_DELAY_S", 3600)
    loader = DelayedLoader()
    loader.start()
    loader.stop()
    assert "lazy_first" not in sys.modules


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_type_checkers_see_the_modules_that_are_loaded(path):
    tree = ast.parse(SOURCES[path])
    [block] = [each for each in tree.body if isinstance(each, ast.If) and each.orelse]
    checked = {
        alias.asname or alias.name: f"{each.module}.{alias.name}"
        for each in block.body
        if isinstance(each, ast.ImportFrom)
        for alias in each.names
    }
    calls = [each for each in block.orelse if isinstance(each.value, ast.Call)]
    loaded = {each.targets[0].id: each.value.args[0].value for each in calls}
    assert loaded.items() <= checked.items()
    assert all(map(importlib.import_module, loaded.values()))
