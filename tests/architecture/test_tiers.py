"""The pytest plugin that runs and measures the tiers."""

import os
import re
import shutil
import sys

import pytest

from tests import durations, processes
from tests.app.harness import ROOT

TESTS = """
import pytest

def test_new(): ...

@pytest.mark.slow
def test_cheap(): ...

@pytest.mark.essential(cases=1)
@pytest.mark.parametrize("seed", range(2))
def test_essential(seed): ...

@pytest.mark.system
def test_system(): ...

@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_expensive(seed): ...

@pytest.mark.slow
@pytest.mark.skipif(False, reason="only on Windows")
def test_own(): ...
"""
FILE = "tests/area/test_it.py"
#: Longer than the default budget, and than every budget.
LONG, ENDLESS = 600, 100_000
SECONDS = {
    "cheap": [0.001],
    "essential": [10, ENDLESS],
    "system": [0.001],
    "expensive": [ENDLESS, LONG, ENDLESS],
    "own": [ENDLESS],
    "deleted": [1],
}
DEFAULT = {"new", "cheap", "essential[0]"}
SLOW = {"expensive[1]", "own"}
REMAINING = {"system", "essential[1]", "expensive[0]", "expensive[2]"}
ALL = DEFAULT | SLOW | REMAINING

pytestmark = pytest.mark.slow


def write(file, seconds):
    durations.write(file, {f"{FILE}::test_{name}": each for name, each in seconds.items()})


def read(file):
    return {name.partition("::test_")[2]: each for name, each in durations.read(file).items()}


@pytest.fixture
def recorded(tmp_path):
    return tmp_path / durations.RECORDED / durations.FILE


@pytest.fixture
def run(tmp_path, recorded):
    (tmp_path / FILE).parent.mkdir(parents=True)
    (tmp_path / FILE).write_text(TESTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = tests\n")
    (tmp_path / "tests" / "__init__.py").touch()
    for name in ("budgets.py", "durations.py"):
        shutil.copy(ROOT / "tests" / name, tmp_path / "tests")
    write(recorded, SECONDS)

    def run(*arguments, windows=False, code=0):
        plugin = (ROOT / "tests" / "tiers.py").read_text()
        (tmp_path / "tests" / "tiers.py").write_text(f"{plugin}\nWINDOWS = {windows}\n")
        done = processes.run(
            [sys.executable, "-m", "pytest", "-p", "tests.tiers", "-rA", *arguments],
            cwd=tmp_path,
            env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return set(re.findall(r"^PASSED \S+::test_(\S+)", done.stdout, re.MULTILINE)), done.stdout

    return run


def test_three_tiers_run_every_test_once_and_measure_it(run, tmp_path, recorded):
    default, output = run("--tier=default", "-p", "xdist", "-n2")
    assert default == DEFAULT
    assert "5 slower tests, and 1 that need system packages:\narea 6\n" in output
    assert run("--tier=slow")[0] == SLOW
    assert run("--tier=remaining")[0] == REMAINING
    assert read(recorded) == SECONDS

    durations.main(tmp_path)
    measured = read(recorded)
    assert set(measured) == {*SECONDS, "new"} - {"deleted"}
    assert all(0 < each < LONG for cases in measured.values() for each in cases)
    with pytest.raises(SystemExit, match="no measurements"):
        durations.main(tmp_path)


def test_windows_runs_its_own_tests_and_uses_its_own_durations(run, tmp_path):
    under_wine = {"cheap": [LONG], "expensive": [1, 1, 1], "essential": [0, 0]}
    write(tmp_path / "tests" / durations.WINDOWS_FILE, under_wine)
    write(tmp_path / "tests" / durations.FILE, {**SECONDS, "own": [0], "essential": [LONG] * 2})
    assert run("--tier=default", windows=True)[0] == {"new", "essential[0]", "expensive[0]", "own"}


def test_fast_tier_has_no_slow_or_expensive_tests(run, tmp_path):
    assert run("--tier=fast")[0] == {"new", "system", "essential[0]"}
    assert not (tmp_path / durations.MEASURED).exists()


@pytest.mark.parametrize("arguments", [[FILE], ["-k", "test"]])
def test_tests_that_the_user_selects_all_run(run, arguments):
    assert run("--tier=default", *arguments)[0] == ALL


def test_new_tests_and_cases_are_recorded_unless_they_fail_or_lack_a_program(run, recorded):
    more = """
def test_failing(): assert False
def test_without_program(): pytest.skip("nginx is not installed")
def test_other_platform(): pytest.skip("only on macOS")
"""
    source = TESTS.replace("range(3)", "range(4)") + more
    (recorded.parent.parent / FILE).write_text(source)
    assert run("--tier=unmeasured", code=1)[0] == {"new", *(f"expensive[{n}]" for n in range(4))}
    after = read(recorded)
    assert set(after) == {*SECONDS, "new", "other_platform"} - {"deleted"}
    assert (after["own"], after["other_platform"], len(after["expensive"])) == ([ENDLESS], [0], 4)


def test_check_fails_if_the_required_tests_exceed_a_budget(run, recorded):
    passed, output = run("--check-budgets", code=1)
    assert (passed, "test_own (100000 s)" in output) == (set(), True)
    write(recorded, {**SECONDS, "own": [1]})
    assert "default tier: 4 of 9 cases" in run("--check-budgets")[1]
