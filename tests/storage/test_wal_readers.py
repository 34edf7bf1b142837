"""Processes that block checkpoints are reported."""

import logging
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from embedq.broker.host import open_engine
from embedq.limits import LIMITS
from embedq.platform.locks import readers_of
from tests.platforms import LINUX, needs
from tests.processes import line_of

READER = """
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None)
db.execute("BEGIN")
db.execute("SELECT count(*) FROM msg").fetchone()
print("reading", flush=True)
sys.stdin.read()
"""


@contextmanager
def reader(path: Path) -> Iterator[int]:
    child = subprocess.Popen(
        [sys.executable, "-c", READER, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        assert line_of(child).strip() == b"reading"
        yield child.pid
    finally:
        child.kill()
        child.communicate()


@pytest.mark.slow
def test_blocking_reader_is_reported_and_the_wal_recovers(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "q.db"
    limits = replace(LIMITS, checkpoint_pages=10, wal_limit_bytes=100_000)
    with open_engine(path, limits=limits, maintenance=False) as engine:
        queue = engine.queue("orders")
        with reader(path) as pid:
            for _ in range(60):
                engine.put_many(queue, [bytes(2_000)] * 10)
            with caplog.at_level(logging.WARNING, "embedq.storage"):
                engine.maintenance.run_once()
                engine.maintenance.run_once()
            health = engine.store.wal
            assert health.oversize
            assert readers_of(str(path)) == ([pid] if LINUX else []) == health.readers
            assert len(caplog.records) == 1, "expected a single warning"
            assert (str(pid) if LINUX else "none found") in caplog.text
        with engine.writer.lock:
            assert engine.store.checkpoint()
        engine.maintenance.run_once()
        assert not health.oversize
        assert queue.stored == 600


def test_own_process_is_not_reported(tmp_path: Path) -> None:
    path = tmp_path / "q.db"
    with open_engine(path, maintenance=False):
        own = sqlite3.connect(path)
        own.execute("BEGIN")
        own.execute("SELECT count(*) FROM msg").fetchone()
        assert readers_of(str(path)) == []
        own.close()


@needs("POSIX record locks")
def test_no_readers_are_reported_without_proc_locks(tmp_path: Path) -> None:
    assert readers_of(str(tmp_path / "q.db"), tmp_path / "absent") == []
