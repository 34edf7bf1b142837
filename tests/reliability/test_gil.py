"""A client keeps its lease while a handler holds the GIL, because libzmq sends heartbeats."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from embedq import Broker
from tests.processes import kill, line_of, lines_until

pytestmark = pytest.mark.reliability

ROOT = Path(__file__).resolve().parents[2]


@contextmanager
def program(path: Path, *what: str) -> Iterator[subprocess.Popen[str]]:
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.reliability.harness.gil_client", str(path), *what],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
    )
    try:
        yield process
        assert process.stdin is not None
        process.stdin.write("exit\n")
        process.stdin.flush()
        assert process.wait(60) == 0
    finally:
        kill(process)
        process.communicate()


def starts_of(path: Path, *planted: str) -> list[str]:
    """Return the handler starts for a message that holds the GIL and the one after it."""
    with program(path, "host", *planted) as host:
        assert line_of(host) == "serving\n"
        with Broker(path, role="client") as broker:
            broker.queue("orders", str).put("gil")
            with program(path, "client") as client:
                lines = lines_until(client, "start gil 1")
                broker.queue("orders", str).put("last")
                lines += lines_until(client, "start last")
    return lines


def test_client_that_holds_the_gil_keeps_its_lease(
    tmp_path: Path,
) -> None:
    assert starts_of(tmp_path / "q.db") == ["start gil 1", "start last 1"]


def test_missing_renewal_of_client_leases_is_detected(tmp_path: Path) -> None:
    assert "start gil 2" in starts_of(tmp_path / "q.db", "no-renewal")
