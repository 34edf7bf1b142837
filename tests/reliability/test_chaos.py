"""Workers and hosts are killed repeatedly under load.

EMBEDQ_TEST_LONG=1 plants every host fault. `tools/killloop.py --chaos` runs longer tests.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from embedq import Broker
from embedq.ipc.progress.table import ProgressTable
from embedq.ipc.runtime_dir import create_runtime_dir, previous_sessions, resolve_runtime_dir
from tests.reliability.harness.chaos import Schedule, kill_workers, leftover_tables, run_chaos

pytestmark = [
    pytest.mark.reliability,
    pytest.mark.skipif(sys.platform != "linux", reason="only on Linux: needs /proc"),
]

LONG = bool(os.environ.get("EMBEDQ_TEST_LONG"))


def test_killed_workers_lose_no_messages(tmp_path: Path) -> None:
    count = 1_200 if LONG else 480
    found = kill_workers(tmp_path, count, "workers")
    assert found.problems == []
    assert found.confirmed == count
    assert found.kills >= 2


@pytest.mark.parametrize(
    ("fault", "symptom"), [("skip-outcomes", "started again"), ("finish-early", "never done")]
)
def test_planted_worker_fault_is_detected(tmp_path, fault, symptom):
    for attempt in range(8):
        folder = tmp_path / str(attempt)
        folder.mkdir()
        if any(
            symptom in each for each in kill_workers(folder, 400, str(attempt), fault).problems
        ):
            return
    pytest.fail(f"fault {fault} was not detected")


HOST_FAULTS = ["early-ack", "ignore-sessions", "ignore-progress"] if LONG else ["early-ack"]
#: These faults show only if a kill hits a narrow window.
ATTEMPTS = 6


def test_killed_hosts_and_workers_lose_and_repeat_nothing(
    tmp_path: Path,
) -> None:
    schedule = Schedule(worker_numbers=80, host_numbers=110)
    found = run_chaos(tmp_path, 400, "short", applications=2, workers=1, schedule=schedule)
    assert found.problems == []
    assert found.confirmed == 400
    assert found.host_kills >= 2
    assert found.kills >= 2


def test_next_host_removes_leftover_progress_tables(tmp_path: Path) -> None:
    path = tmp_path / "app.db"
    with Broker(path) as broker:
        broker.queue("numbers").put(1)
    marks = ProgressTable.create(create_runtime_dir(resolve_runtime_dir(path)), bytes(16))
    marks.close(remove=False)
    assert len(previous_sessions(path)) == 1
    assert list(leftover_tables(path)) == []


@pytest.mark.parametrize("fault", HOST_FAULTS)
def test_planted_host_fault_is_detected(tmp_path: Path, fault: str) -> None:
    schedule = Schedule(worker_numbers=1_000, host_numbers=60, together=1)
    for attempt in range(ATTEMPTS):
        folder = tmp_path / str(attempt)
        folder.mkdir()
        found = run_chaos(
            folder, 200, str(attempt), fault, applications=2, workers=1, schedule=schedule
        )
        if any("started again" in problem for problem in found.problems):
            return
    pytest.fail(f"fault {fault} was not detected")
