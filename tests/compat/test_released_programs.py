"""Programs with jobs give the same results as on each release that has jobs."""

import json
import subprocess
import sys
from functools import cache

import pytest

from tests.compat import job_programs
from tests.compat.stores import stores_since

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def results(request, tmp_path_factory, release_envs):
    """A function that runs all programs. The version None is the current code."""

    @cache
    def run(version, store):
        locations = ["q.db", "stopped.db"]
        if store == "postgres":
            locations = [request.getfixturevalue("postgres").new_schema() for _ in locations]
        command = [sys.executable, job_programs.__file__, *locations]
        folder, env = tmp_path_factory.mktemp("programs"), release_envs.get(version)
        return json.loads(subprocess.check_output(command, cwd=folder, env=env, timeout=300))

    return run


@pytest.mark.parametrize(("version", "store"), stores_since("0.2.0"))
def test_programs_give_the_released_results(results, version, store):
    expected = results(version, store)
    assert [name for name in job_programs.PROGRAMS if "result" not in expected[name]] == []
    assert results(None, store) == expected
