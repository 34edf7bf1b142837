"""The fixtures, in separate pytest runs of a small application."""

import os
import re
import sys
import tomllib

import pytest

from tests.app.harness import ROOT
from tests.processes import run

pytestmark = pytest.mark.slow

APPLICATION = """
import os
from embedq import Broker

broker = Broker("var/real.db")
work, pids = broker.queue("work", int), broker.queue("pids", int)

@work.consumer(pool="process")
def report(number):
    pids.put(os.getpid())
"""
TESTS = """
import os, pytest
from shop import broker, pids, work

@pytest.mark.parametrize("number", range(4))
def test_inline(embedq_sandbox, number):
    work.put(number)
    embedq_sandbox.run_until_idle()
    assert embedq_sandbox.bodies(pids) == [os.getpid()]

def test_worker_process(embedq_tmp_databases):
    with broker:
        work.put(1)
        broker.join(100)
        assert pids.get(0).body != os.getpid()
"""
SCOPED_FIXTURE = """
import gc, pytest
from embedq import Broker

gc.disable()

@pytest.fixture(scope="class")
def broker():
    broker = Broker("shop.db")
    broker.queue("orders").consumer(lambda body: None)
    return broker

class TestWithTheFixture:
    @pytest.mark.parametrize("number", range(3))
    def test_consumer_runs(self, broker, embedq_sandbox, number):
        broker.queue("orders").put(number)
        assert len(embedq_sandbox.run_until_idle()) == 1

def test_consumer_is_gone(embedq_sandbox):
    Broker("shop.db").queue("orders").put(1)
    assert embedq_sandbox.run_until_idle() == []
"""
UNRELATED_FIXTURE = """
import gc, pytest
from embedq import Broker

broker, collections, collect = Broker("shop.db"), [], gc.collect
gc.collect = lambda: collections.append(1) or collect()

@pytest.fixture(scope="class", params=range(10))
def unrelated():
    pass

def test_with_the_fixture(unrelated, embedq_sandbox):
    assert len(collections) <= 4
"""


def run_pytest(folder, *arguments):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (plugin,) = project["entry-points"]["pytest11"].values()
    command = [sys.executable, "-m", "pytest", "-q", "-Werror", "-p", plugin, *arguments]
    result = run(
        command,
        cwd=folder,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_application_and_documented_tests_pass_under_xdist(tmp_path):
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/testing.md").read_text(), re.DOTALL)
    (tmp_path / "test_documentation.py").write_text("\n".join(blocks))
    (tmp_path / "shop.py").write_text(APPLICATION)
    (tmp_path / "test_shop.py").write_text(TESTS)
    output = run_pytest(tmp_path, "-p", "xdist", "-n2", "-o", "usefixtures=embedq_sandbox")
    assert "\n12 passed in" in output
    assert not (tmp_path / "var").exists()


def test_consumers_of_a_fixture_do_not_run_after_its_scope(tmp_path):
    (tmp_path / "test_scopes.py").write_text(SCOPED_FIXTURE)
    assert "4 passed" in run_pytest(tmp_path)


def test_unrelated_fixtures_cause_no_garbage_collections(tmp_path):
    (tmp_path / "test_scopes.py").write_text(UNRELATED_FIXTURE)
    assert "10 passed" in run_pytest(tmp_path)


def test_unrelated_runs_do_not_import_embedq(tmp_path):
    test = "import sys\ndef test(): assert not {'embedq', 'msgspec'} & set(sys.modules)"
    (tmp_path / "test_unrelated.py").write_text(test)
    assert "1 passed" in run_pytest(tmp_path)
