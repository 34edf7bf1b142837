"""Smoke tests of the fault injection tools."""

import sys
from pathlib import Path

import pytest

from tests import processes
from tests.platforms import needs
from tests.reliability.harness.syscall_faults import needs_strace

pytestmark = pytest.mark.reliability

ROOT = Path(__file__).parents[2]


def run(tool, *arguments):
    done = processes.run(
        [sys.executable, f"tools/{tool}.py", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    assert "Traceback" not in done.stderr, done.stderr
    return done.returncode, done.stdout.splitlines()


def test_killloop_kills_in_both_modes(tmp_path):
    code, lines = run("killloop", "--cycles", "1", "--folder", str(tmp_path))
    assert code == 0
    assert lines[-1].startswith("2 kills, ")


def test_killloop_reports_a_loss_with_its_seed():
    arguments = ("--cycles", "20", "--mode", "full", "--planted", "early", "--seed", "lossy")
    code, lines = run("killloop", *arguments)
    assert code == 1
    assert lines[0] == "seed lossy"
    assert any("is lost: its put was confirmed [seed lossy-full-" in line for line in lines)


def test_killloop_kills_hosts_with_consumers(tmp_path):
    arguments = ("--mixed", "--seeds", "1", "--mode", "normal", "--folder", str(tmp_path))
    code, lines = run("killloop", *arguments)
    assert code == 0
    assert lines[-1].startswith("4 kills, ")


def test_killloop_reports_the_violated_guarantee_and_keeps_the_journal(tmp_path):
    arguments = ("--mixed", "--seeds", "1", "--mode", "full", "--planted", "changed")
    kept = tmp_path / "kept"
    code, lines = run("killloop", *arguments, "--seed", "other", "--keep", str(kept))
    assert code == 1
    assert any(line.startswith("P4: message ") for line in lines)
    assert any(line.endswith("[seed other-full-0]") for line in lines)
    assert (kept / "other-full-0.journal").read_bytes()


@needs_strace
def test_powerloss_passes_with_full_durability():
    code, lines = run("powerloss", "--images", "20", "--jobs", "1")
    assert code == 0
    assert ", 0 bad, 0 unreadable, " in lines[-1]


@needs_strace
def test_powerloss_detects_a_store_that_never_syncs():
    code, lines = run("powerloss", "--images", "60", "--mode", "off", "--jobs", "1")
    assert code == 1
    assert len(lines) > 2


@needs_strace
def test_nthfailure_counts_the_faults_of_each_call():
    code, lines = run("nthfailure", "put")
    assert code == 0
    assert len(lines) == 5
    assert lines[0].split()[:3] == ["pwrite64", "EIO", "put"]


def test_nthfailure_rejects_an_unknown_operation():
    code, _ = run("nthfailure", "fly")
    assert code == 2


@needs("/proc")
def test_stalls_reports_a_failed_cell_with_its_seed_and_keeps_its_journal(tmp_path):
    cell = "sqlite-host-stop-puts-tcp"
    arguments = ("--only", cell, "--seconds", "0", "--seed", "twice", "--folder", str(tmp_path))
    code, lines = run("stalls", *arguments, "--planted", "double-puts")
    assert code == 1
    assert lines[1].startswith(f"FAILED {cell}")
    assert lines[2].strip().startswith("put stored twice:")
    assert lines[-1] == "1 of 1 cells failed [seed twice]"
    assert list(tmp_path.glob(f"*/{cell}/journal"))


@needs("/proc")
def test_stalls_removes_the_files_of_a_run_that_passes(tmp_path):
    arguments = ("--only", "sqlite-sidecar-stop-puts-socket", "--seconds", "0", "--seed", "pass")
    code, lines = run("stalls", *arguments, "--folder", str(tmp_path))
    assert code == 0, lines
    assert list(tmp_path.iterdir()) == []


def test_stalls_rejects_a_selection_without_cells():
    code, _ = run("stalls", "--only", "fly")
    assert code == 2
