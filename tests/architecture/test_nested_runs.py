"""The pytest runs that tests start."""

import os
import sys

import pytest

from tests.processes import run


@pytest.mark.slow
def test_nested_run_does_not_remove_the_folders_of_earlier_runs(tmp_path):
    (tmp_path / "test_it.py").write_text("def test(tmp_path): pass")
    env = {**os.environ, "PYTEST_DEBUG_TEMPROOT": str(tmp_path)}
    env["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    for _ in range(4):
        run([sys.executable, "-m", "pytest", "test_it.py"], cwd=tmp_path, env=env, check=True)
    assert list(tmp_path.glob("pytest-of-*/pytest-0"))
