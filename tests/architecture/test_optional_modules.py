"""`sys.modules` also contains modules whose import is still running in some thread."""

from __future__ import annotations

import ast
import importlib
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from embedq import payload
from embedq.cli.application import _flask_factory
from embedq.node.backend import BackendHolder
from embedq.support.imports import imported_module, is_importing
from embedq.workers.child import worker_context

ROOT = Path(__file__).parents[2]
#: The uses of `sys.modules`, by file and function.
ALLOWED = {
    "embedq/support/imports.py:imported_module": "implements the rule",
    "embedq/support/imports.py:is_importing": "implements the rule",
    "embedq/support/imports.py:lazy_getattr": "sets an attribute of the calling package",
    "embedq/node/host.py:_may_be_short_script": "tests names, and a running import counts",
    "embedq/jobs/encoding/annotations.py:_import": "tests a name before a regular import",
    "embedq/jobs/step_errors/stored_errors.py:decode_error": "tests a name after a regular import",
    "embedq/jobs/step_errors/stored_errors.py:_classes": "includes a running import",
    "embedq/jobs/workflows/code_changes.py:_namespace": "a job can run during its module's import",
    "embedq/spark/dependencies.py:is_installed": "tests a name, and a running import counts",
    "embedq/workers/child/main_module.py:load": "replaces the main module",
    "embedq/workers/child/queue_retry.py:_variables_of": "a module can start a pool in its import",
    "embedq/workers/child/queue_retry.py:_globals_of": "only reads variables that may be missing",
}


def uses(node, function=None):
    """Yield the name of the outermost function around each use of `sys.modules`."""
    if isinstance(node, ast.Attribute) and node.attr == "modules":
        if ast.unparse(node.value) == "sys":
            yield function
    elif isinstance(node, ast.ImportFrom) and node.module == "sys":
        yield from (function for each in node.names if each.name == "modules")
    elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = function or node.name
    for child in ast.iter_child_nodes(node):
        yield from uses(child, function)


def test_sys_modules_is_used_only_where_a_running_import_is_harmless():
    found = {
        f"{path.relative_to(ROOT).as_posix()}:{function}"
        for package in ("embedq", "transports")
        for path in (ROOT / package).rglob("*.py")
        if "sys.modules" in (source := path.read_text("utf-8")) or "from sys import" in source
        for function in uses(ast.parse(source))
    }
    assert found == set(ALLOWED), "use imported_module() from embedq.support.imports"


@contextmanager
def importing(name, execute):
    """Make `import name` call `execute(module)`, and restore the real module afterwards."""
    loader = SimpleNamespace(create_module=lambda _: None, exec_module=execute)
    finder = SimpleNamespace(
        find_spec=lambda wanted, *_: ModuleSpec(name, loader) if wanted == name else None
    )
    parent, _, child = name.rpartition(".")
    with pytest.MonkeyPatch.context() as patch:
        if parent:
            patch.setattr(importlib.import_module(parent), child, None, raising=False)
        patch.setitem(sys.modules, name, None)
        del sys.modules[name]
        patch.setattr(sys, "meta_path", [finder, *sys.meta_path])
        try:
            yield
        finally:
            sys.modules[name] = None  # The patch restores or deletes this entry.


@contextmanager
def paused_import(name):
    """Hold another thread at the first statement of a module."""
    started, resume = threading.Event(), threading.Event()

    def execute(_):
        started.set()
        resume.wait()

    with importing(name, execute), ThreadPoolExecutor(1) as pool:
        result = pool.submit(importlib.import_module, name)
        try:
            assert started.wait(60)
            yield
        finally:
            resume.set()
        result.result()


def has_flask_factory():
    module = ModuleType("application")
    module.create_app = lambda: None
    return _flask_factory(module)


@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("multiprocessing.process", worker_context.is_worker),
        ("multiprocessing.process", worker_context.is_importing_handlers),
        ("multiprocessing", lambda: BackendHolder._close_when_child_exits(None)),
        ("numpy", lambda: payload._builtin_scalar(object())),
        ("pathlib", lambda: payload._is_path(object)),
        ("pydantic", lambda: payload._pydantic_parser(SimpleNamespace(model_validate=None))),
        ("embedq.contrib.flask", has_flask_factory),
    ],
)
def test_module_that_another_thread_is_importing_counts_as_absent(name, call):
    with paused_import(name):
        result = call()
    assert not result


def test_module_is_absent_for_the_importing_thread_until_the_import_ends():
    seen = []
    with importing("example", lambda _: seen.extend(state())):

        def state():
            return imported_module("example"), is_importing("example")

        assert state() == (None, False)
        module = importlib.import_module("example")
        assert seen == [None, True]
        assert state() == (module, False)


def test_module_whose_import_fails_during_the_call_is_absent(monkeypatch):
    class Failing:
        @property
        def _initializing(self):
            sys.modules["example"] = None
            return False

    monkeypatch.setitem(sys.modules, "example", SimpleNamespace(__spec__=Failing()))
    assert imported_module("example") is None
