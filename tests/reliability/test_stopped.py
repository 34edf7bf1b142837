"""Hosts and clients that are suspended with SIGSTOP for longer than a lease (P6)."""

import json
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from tests.processes import line_of
from tests.reliability.killing import ROOT
from tests.reliability.stopped_host import HANDLERS, LEASE_S, PULLED

pytestmark = pytest.mark.reliability

ONCE = dict.fromkeys(HANDLERS, 1)


def stop_and_go(path: Path, *more: str) -> dict[str, Any]:
    """Suspend a host for three lease periods and return its results."""
    command = [sys.executable, "-m", "tests.reliability.stopped_host", str(path), *more]
    environment = {**os.environ, "PYTHONPATH": ROOT}
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, cwd=ROOT
    ) as host:
        try:
            assert line_of(host) == b"ready\n"
            host.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, host.pid, os.WSTOPPED | os.WNOWAIT)
            threading.Event().wait(3 * LEASE_S)
            host.send_signal(signal.SIGCONT)
            out, _ = host.communicate(b"go\n", timeout=60)
            return json.loads(out)
        finally:
            host.kill()


def check(seen: dict[str, Any]) -> None:
    # Auto-renewed leases survive, although nothing could renew them during the suspension.
    assert seen["started"] == ONCE
    assert seen["handler was told"] is None
    assert seen["block"] == "acked"
    # The others expire: each message is redelivered once, and old tokens have no effect.
    assert not seen["extended"]
    assert seen["stale"] == PULLED
    assert seen["same"]
    assert seen["attempts"] == [2] * PULLED
    assert seen["more"] == 0


def test_suspended_host_keeps_its_auto_renewed_leases(tmp_path):
    check(stop_and_go(tmp_path / "q.db"))


def test_missing_renewal_of_host_leases_is_detected(tmp_path):
    seen = stop_and_go(tmp_path / "q.db", "unkept")
    with pytest.raises(AssertionError):
        check(seen)
    assert seen["started"] != ONCE
