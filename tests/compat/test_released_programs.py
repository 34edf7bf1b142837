"""Programs with jobs give the same results as on each release that has jobs."""

import json
import subprocess
import sys

import pytest

from tests import released
from tests.compat import job_programs

VERSIONS = released.since("0.2.0")


@pytest.fixture(scope="module")
def results(tmp_path_factory, release_envs):
    """The results of all programs, by release, and under None for the current code."""
    command = [sys.executable, job_programs.__file__]
    return {
        version: json.loads(
            subprocess.check_output(
                command,
                cwd=tmp_path_factory.mktemp("programs"),
                env=release_envs.get(version),
                timeout=300,
            )
        )
        for version in (*VERSIONS, None)
    }


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("name", job_programs.PROGRAMS)
def test_program_gives_the_released_result(results, name, version):
    assert "result" in results[version][name]
    assert results[None][name] == results[version][name]
