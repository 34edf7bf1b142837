"""Exactly-once writes when the JVM is killed."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest

from embedq import Broker
from embedq.broker.engine import Engine
from embedq.spark import run_query
from tests import processes

PROGRAM = Path(__file__).with_name("writer_kill_driver.py")
BATCHES, ROWS = 4, 50


@pytest.mark.spark
@pytest.mark.timeout(900)
def test_batch_published_before_the_kill_is_not_published_again(
    tmp_path, spark, spark_settings, spark_env
):
    from tests.spark import writer_kill_driver

    source = tmp_path / "in"
    source.mkdir()
    for batch in range(BATCHES):
        lines = "".join(f"{batch}-{row}\n" for row in range(ROWS))
        (source / f"{batch}.txt").write_text(lines)
        os.utime(source / f"{batch}.txt", (batch, batch))  # the stream reads the oldest first
    broker = Broker(tmp_path / "q.db")
    queue = broker.queue("orders", str)
    with broker:
        queue.put("before")
        died = processes.run(
            [sys.executable, str(PROGRAM), str(tmp_path), json.dumps(spark_settings)],
            env={**os.environ, **spark_env, "PYTHONPATH": str(PROGRAM.parents[2])},
            capture_output=True,
            text=True,
            timeout=400,
        )
        assert died.returncode != 0
        assert notes(tmp_path) == [[0, False, ROWS], [1, False, ROWS]], died.stderr[-3000:]
        # Spark has no commit record for batch 1, so it must repeat it.
        assert sorted(path.name for path in commits(tmp_path)) == ["0"]
        assert queue.stats().stored == 1 + 2 * ROWS

        run_query(lambda: writer_kill_driver.stream(spark, tmp_path))
        published = notes(tmp_path)[2:]
        assert published == [[1, True, 0], [2, False, ROWS], [3, False, ROWS]]
        bodies = [message.body for message in queue.peek(1000)]
        expected = [f"{batch}-{row}" for batch in range(BATCHES) for row in range(ROWS)]
        assert sorted(bodies) == sorted(body.encode() for body in ["before", *expected])
        assert isinstance(broker.backend, Engine)
        assert broker.backend.store.staged() == []


def notes(folder: Path) -> list[list[object]]:
    return [json.loads(line) for line in (folder / "notes").read_text().splitlines()]


def commits(folder: Path) -> list[Path]:
    return [path for path in (folder / "checkpoint" / "commits").iterdir() if path.suffix == ""]
