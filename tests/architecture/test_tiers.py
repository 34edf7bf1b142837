"""The selection of tests by their measured duration."""

import os
import re
import sys

import pytest

from tests import processes, tiers
from tests.app.harness import ROOT

TESTS = """
import pytest

def test_unmeasured(): ...

@pytest.mark.slow
def test_unmeasured_slow(): ...

@pytest.mark.slow
def test_measured_as_cheap(): ...

def test_measured_as_expensive(): ...

@pytest.mark.essential(cases=1)
@pytest.mark.parametrize("seed", range(2))
def test_essential(seed): ...

@pytest.mark.system
def test_system(): ...

@pytest.mark.parametrize("seed", range(10))
def test_seeds(seed): ...
"""
BUDGET = tiers.BUDGETS["default"]
SECONDS = {
    "measured_as_cheap": 0.001,
    "measured_as_expensive": 60,
    "essential": 60,
    "seeds": BUDGET / 2.2,
    "deleted": 1,
}
SEEDS = {f"seeds[{number}]" for number in range(10)}
DEFAULT = {"unmeasured", "measured_as_cheap", "essential[0]", "seeds[0]", "seeds[5]"}
ALL = {*DEFAULT, *SEEDS, "essential[1]", "unmeasured_slow", "measured_as_expensive", "system"}
FILE = "tests/area/test_it.py"

pytestmark = pytest.mark.slow


@pytest.fixture
def run(tmp_path):
    (tmp_path / FILE).parent.mkdir(parents=True)
    (tmp_path / FILE).write_text(TESTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = tests\n")
    plugin = (ROOT / "tests" / "tiers.py").read_text()
    (tmp_path / "tiers.py").write_text(f"{plugin}\nWINDOWS = False\n")
    lines = [f"{FILE}::test_{name} {seconds}\n" for name, seconds in SECONDS.items()]
    (tmp_path / tiers.DURATIONS).write_text("".join(lines))

    def run(*arguments):
        output = processes.run(
            [sys.executable, "-m", "pytest", "-p", "tiers", "-rA", *arguments],
            cwd=tmp_path,
            env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
            capture_output=True,
            text=True,
            check=True,
            timeout=120,
        ).stdout
        return set(re.findall(r"^PASSED \S+::test_(\S+)", output, re.MULTILINE)), output

    return run


def test_default_and_remaining_run_every_test_once(run):
    default, output = run("--tier=default", "-p", "xdist", "-n1")
    assert default == DEFAULT
    assert "11 slower tests, and 1 that need system packages:\narea 12\n" in output
    assert run("--tier=remaining")[0] == ALL - DEFAULT


def test_windows_narrows_the_default_tests_by_its_own_durations(run, tmp_path):
    plugin = tmp_path / "tiers.py"
    plugin.write_text(f"{plugin.read_text()}\nWINDOWS = True\n")
    seconds = {
        "own": 60,
        "unmeasured": 1,
        "essential": 60,
        "seeds": 0.01,
        "measured_as_expensive": 0.001,
    }
    lines = [f"{FILE}::test_{name} {each}\n" for name, each in seconds.items()]
    (tmp_path / tiers.WINDOWS_DURATIONS).write_text("".join(lines))
    own = '@pytest.mark.skipif(False, reason="only on Windows")\ndef test_own(): ...\n'
    (tmp_path / FILE).write_text(TESTS + own)
    assert run("--tier=default")[0] == {"essential[0]", "seeds[0]", "own"}


def test_fast_tier_has_a_smaller_budget(run):
    assert run("--tier=fast")[0] == {"unmeasured", "system"}


@pytest.mark.parametrize("arguments", [[FILE], ["-k", "test"]])
def test_tests_that_the_user_selects_all_run(run, arguments):
    assert run("--tier=default", *arguments)[0] == ALL


def test_recording_replaces_the_durations(run, tmp_path):
    run("--record-durations", "-k", "not essential")
    durations = {
        name.removeprefix(f"{FILE}::test_"): seconds
        for name, seconds in tiers.read_durations(tmp_path / tiers.DURATIONS).items()
    }
    assert durations["essential"] == 60
    assert durations.get("measured_as_expensive") != 60
    assert "unmeasured_slow" in durations
    assert "deleted" not in durations
