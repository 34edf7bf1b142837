"""Fixtures that run the code of the recipes."""

import importlib.util
import itertools
import sys
from contextlib import ExitStack

import pytest
from cryptography.fernet import Fernet

from embedq.testing import Sandbox


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that imports code as the module `shop`, with application functions."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHOP_KEY", Fernet.generate_key().decode())
    numbers = itertools.count()

    with ExitStack() as stack:

        def load(source, **functions):
            path = tmp_path / f"shop_{next(numbers)}.py"
            path.write_text(source, "utf-8")
            spec = importlib.util.spec_from_file_location("shop", path)
            module = importlib.util.module_from_spec(spec)
            vars(module).update(functions)
            monkeypatch.setitem(sys.modules, "shop", module)
            spec.loader.exec_module(module)
            stack.callback(module.broker.stop)
            return module

        yield load


@pytest.fixture
def sandbox():
    with Sandbox() as sandbox:
        yield sandbox
