"""The order of the stages of .ci/run, and what it does after a failure."""

import json
import os
import re
import shutil

import pytest

from tests import processes
from tests.app.harness import ROOT
from tests.platforms import needs

pytestmark = [pytest.mark.slow, needs("bash")]

#: Replaces every interpreter and server. It fails if its arguments are $FAIL.
PROGRAM = '#!/bin/sh\necho "ran $*"\n[ "$*" != "$FAIL" ]\n'
WINE = 'windows_python() { python3 "$@"; [[ $* != *--crash* ]] || return 9; }\n'


@pytest.fixture
def run(tmp_path):
    (tmp_path / ".ci").mkdir()
    shutil.copy(ROOT / ".ci" / "run", tmp_path / ".ci")
    (tmp_path / ".ci" / "install-programs").touch()
    (tmp_path / ".ci" / "install-s3").touch()
    (tmp_path / ".ci" / "install-embedding").write_text("EMBEDQ_TEST_EMBEDDING=.venv-embedding\n")
    (tmp_path / ".ci" / "install-wine").write_text(WINE)
    (tmp_path / ".ci" / "install-postgresql").write_text("EMBEDQ_TEST_POSTGRES=bin\n")
    names = [f"bin/{name}" for name in ("python3", "micromamba", "postgres")]
    names += [f".venv-{name}/bin/python" for name in ("conda", "embedding", "newest", "lowest")]
    names.append(".venv/bin/python")
    for file in map(tmp_path.joinpath, names):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(PROGRAM)
        file.chmod(0o755)

    def run(*arguments, fail=""):
        done = processes.run(
            ["bash", tmp_path / ".ci" / "run", *arguments],
            env={"PATH": f"{tmp_path / 'bin'}:{os.environ['PATH']}", "FAIL": fail},
            capture_output=True,
            text=True,
        )
        return done.returncode, re.sub(r"\d+ s\n", "\n", done.stdout)

    return run


def test_full_run_starts_with_the_ordinary_run(run):
    (code, ordinary), (full_code, full) = run(), run("full")
    assert (code, full_code) == (0, 0)
    assert "=== stage default\nran tools/dev.py test\n" in ordinary.partition("static")[0]
    assert full.startswith(ordinary)
    assert "ran tools/dev.py test --remaining " in full.removeprefix(ordinary)


def test_github_workflow_has_the_stages_of_the_ordinary_run(run):
    _, output = run()
    stages = re.findall(r"=== stage (\S+) passed", output)
    assert json.dumps(stages) in (ROOT / ".github" / "workflows" / "ci.yml").read_text()


def test_failed_command_ends_its_stage_and_the_ordinary_run(run):
    code, output = run(fail="tools/dev.py env --extra spark")
    assert code == 1
    assert output.endswith("ran tools/dev.py env --extra spark\n=== stage slow FAILED in \n")


def test_full_run_continues_after_a_failure_and_then_fails(run):
    code, output = run("full", fail="tools/dev.py check --fast")
    assert code == 1
    assert "=== stage lowest-tests passed" in output
    assert output.endswith("=== failed stages: static\n")


def test_unknown_stage_runs_nothing(run):
    code, output = run("default", "ful")
    assert (code, "=== stage" in output) == (2, False)
