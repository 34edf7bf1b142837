"""The stage that runs the last release's tests detects a break, and accepts only listed ones."""

import gc
import re
import shutil

import pytest

from tests import processes, released
from tests.checkout import ROOT
from tests.last_release import run
from tests.repositories import git

FILE = "tests/domain/test_policy.py"
TEST = f"{FILE}::test_retry_policy_defaults"


@pytest.fixture(scope="module")
def prepared(tmp_path_factory):
    """The last release's tests. A test modifies only its own copy."""
    folder = tmp_path_factory.mktemp("last-release")
    gc.disable()  # As in `run.main`.
    try:
        run.prepare(folder)
    finally:
        gc.enable()
    return folder


@pytest.mark.slow
def test_planted_change_of_a_public_default_is_detected(prepared, tmp_path):
    def outcome(differences, *paths):
        (tmp_path / "differences.toml").write_text(differences)
        command = run.command(*paths)
        done = processes.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=240)
        return done.returncode, done.stdout + done.stderr

    shutil.copytree(prepared, tmp_path, symlinks=True, dirs_exist_ok=True)
    accepted = f'"{TEST}" = "Jobs were retried too often."'
    code, output = outcome(accepted, FILE)
    assert (code, "[XPASS(strict)]" in output, "1 failed" in output) == (1, True, True), output

    (tmp_path / "embedq").unlink()
    policy = shutil.copytree(ROOT / "embedq", tmp_path / "embedq") / "policy.py"
    source, count = re.subn(r"(ATTEMPTS = )5", r"\g<1>4", policy.read_text())
    policy.write_text(source)
    assert count == 1
    code, output = outcome("", FILE)
    assert (code, f"FAILED {TEST}" in output) == (1, True), output
    code, output = outcome(accepted, TEST)
    assert (code, "1 xfailed" in output) == (0, True), output
    code, output = outcome(f'"{TEST}" = ""', TEST)
    assert (code, "gives no reason" in output) == (pytest.ExitCode.USAGE_ERROR, True), output


@pytest.mark.slow
def test_area_that_drops_out_of_the_selection_is_reported(prepared, tmp_path):
    def collect():
        command = run.command("--collect-only", "-qq")
        done = processes.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=240)
        return done.returncode, set(re.findall(r"(\S+) has \d+, expected at least", done.stderr))

    shutil.copytree(prepared, tmp_path, symlinks=True, dirs_exist_ok=True)
    assert collect() == (pytest.ExitCode.OK, set())

    for area in ("workers", "transports/zbus", "jobs", "workflows"):
        for path in (tmp_path / "tests" / area).glob("test_*.py"):
            # Other tests import from these modules, so only their tests are removed.
            source = path.read_text("utf-8")
            path.write_text(f"{source}\n__test__ = False\n", "utf-8")
    areas = {"tests/workers/", "tests/transports/zbus/", "PostgreSQL"}
    assert collect() == (pytest.ExitCode.USAGE_ERROR, areas)


@pytest.mark.slow
@pytest.mark.system("git")
def test_changed_selects_the_examples_and_the_files_that_differ(tmp_path, monkeypatch):
    def write(names, text):
        for name in names:
            path = checkout / "tests" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"# {text} {name}\n")

    checkout = tmp_path / "checkout"
    edited = ["ipc/host/test_edited.py", "app/harness.py", "compat/test_a.py", "docs/test_a.py"]
    others = [f"app/test_{name}.py" for name in ("deleted", "moved", "same", "uncommitted")]
    write([*edited, *others], "released")
    release = shutil.copytree(checkout, tmp_path / "release")
    git(checkout, "init")
    git(checkout, "add", ".")
    git(checkout, "commit", "-m", "release")
    monkeypatch.setattr(released, "ROOT", checkout)
    monkeypatch.setitem(released.COMMITS, released.VERSIONS[0], git(checkout, "rev-parse", "HEAD"))
    assert run.changed_tests(release) == ["tests/docs"]

    write([*edited, "app/test_new.py"], "changed")
    git(checkout, "rm", "tests/app/test_deleted.py")
    git(checkout, "mv", "tests/app/test_moved.py", "tests/ipc")
    git(checkout, "add", ".")
    git(checkout, "commit", "-m", "change")
    write(["app/test_uncommitted.py"], "changed")
    assert run.changed_tests(release) == [
        "tests/docs",
        "tests/app/test_deleted.py",
        "tests/app/test_moved.py",
        "tests/app/test_uncommitted.py",
        "tests/ipc/host/test_edited.py",
    ]
