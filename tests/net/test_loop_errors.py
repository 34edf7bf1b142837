"""The `loop_errors` fixture fails the test that caused an error, and no other."""

import sys
from pathlib import Path

import pytest

from tests import processes

TESTS = """
import asyncio
import pytest
from embedq import Broker

kept = []

@pytest.fixture
def network():
    with Broker(":memory:") as broker:
        yield broker.listen("mmqp://127.0.0.1:0").inner._network

@pytest.fixture
def failing_teardown(network):
    yield
    network.post(lambda: 1 / 0)

def failed_future():
    loop = asyncio.new_event_loop()
    future = loop.create_future()
    future.set_exception(ValueError())
    loop.close()
    return future

def test_callback(network):
    network.post(lambda: 1 / 0)

def test_teardown(failing_teardown):
    pass

def test_own_garbage():
    failed_future()

def test_keeps_a_future():
    kept.append(failed_future())

def test_other_garbage(caplog):
    kept.clear()
    assert "never retrieved" in caplog.text
"""


@pytest.mark.slow
def test_only_the_tests_that_cause_errors_fail(tmp_path, monkeypatch):
    (tmp_path / "conftest.py").write_text(Path(__file__).with_name("loop_errors.py").read_text())
    (tmp_path / "test_it.py").write_text(TESTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\n")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    command = [sys.executable, "-m", "pytest", "-q"]
    done = processes.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "5 passed, 3 errors" in done.stdout
    assert "ZeroDivisionError" in done.stdout
    for name in ("callback", "teardown", "own_garbage"):
        assert f"ERROR test_it.py::test_{name}" in done.stdout
