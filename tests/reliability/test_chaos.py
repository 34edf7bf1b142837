"""Workers and hosts are killed repeatedly under load.

EMBEDQ_TEST_LONG=1 plants every host fault. `tools/killloop.py --chaos` runs longer tests.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from tests.reliability.chaos import chaos

pytestmark = [
    pytest.mark.reliability,
    pytest.mark.skipif(sys.platform != "linux", reason="only on Linux is there a /proc"),
]

LONG = bool(os.environ.get("EMBEDQ_TEST_LONG"))


def test_killed_workers_lose_no_messages(tmp_path: Path) -> None:
    found = chaos(tmp_path, 1_200, 12 if LONG else 6)
    assert found.problems == []
    assert found.confirmed == 1_200
    assert found.kills >= 3


#: (messages, kills) by fault. Few kills hit the window between a handler's end and its ack.
PLANTED = {"forgetful": (1_200, 8), "hasty": (400, 3)}


@pytest.mark.parametrize("fault", PLANTED)
def test_planted_worker_fault_is_detected(tmp_path: Path, fault: str) -> None:
    count, kills = PLANTED[fault]
    for attempt in range(8):
        folder = tmp_path / str(attempt)
        folder.mkdir()
        if chaos(folder, count, kills, str(attempt), fault).problems:
            return
    pytest.fail(f"fault {fault} was not detected")
