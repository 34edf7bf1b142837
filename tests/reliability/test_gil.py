"""A client keeps its lease while a handler holds the GIL.

libzmq sends its heartbeats without the GIL. Through PostgreSQL, the client holds a lock.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from embedq import Broker
from embedq.storage.postgres.driver import SILENCE_S
from tests.processes import TIMEOUT_S, kill, line_of, lines_until
from tests.routes import MARKS

pytestmark = pytest.mark.reliability

ROOT = Path(__file__).resolve().parents[2]
#: Several lease periods, but less than the heartbeat timeout.
HELD_S = 1.5
#: Longer than PostgreSQL and the client wait for an unresponsive peer.
HELD_LONG_S = SILENCE_S + 2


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


def starts_of(host_path: Path, client_path: Path, *handler: str, planted: str = "") -> list[str]:
    """Return the handler starts for a message that holds the GIL and the one after it."""
    with program(host_path, "host", planted) as host:
        assert line_of(host) == "serving\n"
        with Broker(host_path, role="client") as broker:
            broker.queue("orders", str).put("gil")
            with program(client_path, "client", *handler) as client:
                lines = lines_until(client, "start gil 1")
                broker.queue("orders", str).put("last")
                lines += lines_until(client, "start last")
                if not planted:  # a lost lease could also be redelivered after the last message
                    broker.queue("orders", str).join(TIMEOUT_S)
                    assert not broker.stats().events.get("client_lost")
    return lines


@pytest.mark.long
@pytest.mark.parametrize(
    ("route", "pool", "seconds"),
    [
        ("socket", "thread", HELD_S),
        pytest.param("database", "thread", HELD_LONG_S, marks=MARKS),
        pytest.param("database", "process", HELD_LONG_S, marks=MARKS),
    ],
    indirect=["route"],
)
def test_client_that_holds_the_gil_keeps_its_lease(route, host_path, client_path, pool, seconds):
    starts = starts_of(host_path, client_path, pool, str(seconds))
    assert starts == [f"start gil 1 {route}", f"start last 1 {route}"]


def test_missing_renewal_of_client_leases_is_detected(path: Path) -> None:
    starts = starts_of(path, path, "thread", str(HELD_S), planted="no-renewal")
    assert "start gil 2 socket" in starts
