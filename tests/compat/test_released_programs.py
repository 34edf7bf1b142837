"""Programs with jobs give the same results as on release 0.2.0."""

import json
import subprocess
import sys

import pytest

from tests.compat import job_programs


@pytest.fixture(scope="module")
def results(tmp_path_factory, release_envs):
    """The results of all programs on the release and on the current code."""
    command = [sys.executable, job_programs.__file__]
    return [
        json.loads(
            subprocess.check_output(
                command, cwd=tmp_path_factory.mktemp("programs"), env=env, timeout=300
            )
        )
        for env in (release_envs["0.2.0"], None)
    ]


@pytest.mark.parametrize("name", job_programs.PROGRAMS)
def test_program_gives_the_released_result(results, name):
    released, current = results
    assert "result" in released[name]
    assert current[name] == released[name]
