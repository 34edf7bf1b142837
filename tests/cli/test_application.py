"""Loading a broker from a MODULE:BROKER reference."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from embedq.cli.application import NoApplication, load
from embedq.platform.shell import quote

APP = """
from embedq import Broker
broker = Broker("q.db")
orders = broker.queue("orders", str)
class state:
    inner = broker
"""


@pytest.fixture
def write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    before = set(sys.modules)

    def write(name: str, text: str) -> None:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    yield write
    for name in set(sys.modules) - before:
        if name.startswith("loaded_"):
            del sys.modules[name]


def refused(reference: str) -> NoApplication:
    with pytest.raises(NoApplication) as caught:
        load(reference)
    return caught.value


def test_broker_is_found_by_name_or_as_the_only_one(write):
    write("loaded_one/queues.py", APP)
    named = load("loaded_one.queues:broker")
    assert load("loaded_one.queues") is named
    assert load("loaded_one.queues:state.inner") is named


def test_missing_module_is_named(write):
    write("loaded_two/queues.py", APP)
    assert "'loaded_none'" in refused("loaded_none:broker").message
    assert "'loaded_two.none'" in refused("loaded_two.none:broker").message


def test_missing_dependency_shows_the_application_traceback(write):
    write("loaded_three.py", "x = 1\nimport loaded_missing\n")
    error = refused("loaded_three:broker")
    assert "ModuleNotFoundError" in error.message
    assert "line 2" in error.traceback
    assert "application.py" not in error.traceback
    assert "importlib" not in error.traceback


def test_syntax_error_shows_the_source_line(write):
    write("loaded_four.py", "def f(:\n")
    error = refused("loaded_four:broker")
    assert "SyntaxError" in error.message
    assert "def f(:" in error.traceback


def test_system_exit_during_import_is_an_import_error(write):
    write("loaded_exit.py", "raise SystemExit(3)\n")
    assert "SystemExit" in refused("loaded_exit:broker").message


def test_wrong_attribute_lists_the_available_brokers(write):
    write("loaded_five.py", APP)
    error = refused("loaded_five:orders")
    assert "Queue" in error.message
    assert "loaded_five:broker" in error.hint
    assert "'brokr'" in refused("loaded_five:brokr").message


def test_name_is_required_unless_there_is_exactly_one_broker(write):
    write("loaded_six.py", APP + 'other = Broker("r.db")\nsame = other\n')
    error = refused("loaded_six")
    assert "several" in error.message
    assert "loaded_six:other" in str(error.hint)
    write("loaded_seven.py", "x = 1\n")
    assert "Broker" in refused("loaded_seven").message


def test_file_path_gets_a_module_name_suggestion(write):
    for path in ("./shop/queues.py", ".\\shop\\queues.py:broker", "shop\\queues"):
        assert "use shop.queues:broker" in refused(path).hint
    for path in ("/srv/queues.py", "C:\\srv\\queues.py", "C:/srv/queues.py"):
        error = refused(f"{path}:broker")
        assert error.message.endswith(path)
        assert "use queues:broker" in error.hint
    assert "':broker'" in refused(":broker").message


FACTORIES = """
def create(name="default", *, suffix=""):
    return Broker(f"{name}{suffix}.db")
def configure(): pass
def fail(password): raise KeyError("DATABASE_URL")
"""


def test_factory_is_called_with_literal_arguments(write):
    write("loaded_factory.py", APP + FACTORIES)
    assert load("loaded_factory:create()").settings.path == "default.db"
    assert load("loaded_factory:create('a:b', suffix='(1)')").settings.path == "a:b(1).db"
    assert load("loaded_factory:configure()") is load("loaded_factory:broker")


@pytest.mark.parametrize(
    "call", ["create(", "create(name)", "create(*[])", "create(**{})", "create()()", "create().x"]
)
def test_factory_call_must_have_literal_arguments(write, call):
    write("loaded_call.py", APP + FACTORIES)
    assert "literal arguments" in refused(f"loaded_call:{call}").message


def test_factory_errors(write):
    write("loaded_errors.py", APP + FACTORIES + "other = Broker('r.db')")
    assert quote("loaded_errors:create()") in refused("loaded_errors:create").hint
    assert "no attribute 'typo'" in refused("loaded_errors:typo()").message
    assert "init_app" in refused("loaded_errors:configure()").hint
    error = refused("loaded_errors:fail('secret')")
    assert error.message == "loaded_errors:fail(...) failed: KeyError: 'DATABASE_URL'"
    assert "in fail" in error.traceback
    assert "origin.py" not in error.traceback


@pytest.mark.parametrize("statement", ["import loaded_shop.queues", "from . import queues"])
def test_hint_for_a_working_directory_inside_the_package(write, monkeypatch, statement):
    write("loaded_shop/__init__.py", "")
    write("loaded_shop/loaded_worker.py", statement)
    monkeypatch.chdir("loaded_shop")
    assert "loaded_shop.loaded_worker" in refused("loaded_worker:broker").hint
