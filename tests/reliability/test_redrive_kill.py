"""A redrive that is killed can be resumed without losing or duplicating messages."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from embedq import Broker
from embedq.broker.dead_letters import DEAD_LETTER_BATCH, RedriveTask
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.storage.ops import Op, PutRows
from tests.conformance.scenario import row
from tests.processes import kill_after, line_of
from tests.reliability import redrive_workload

pytestmark = pytest.mark.reliability

COUNT = 100_000 if os.environ.get("EMBEDQ_TEST_LONG") else 8_000
MATCHING = COUNT * 9 // 10
ROOT = Path(__file__).resolve().parents[2]


def killed_at(path: Path, progress: int) -> int:
    """Kill a redriving process once it reports `progress`; return its last report."""
    code = (
        "import sys; from tests.reliability.redrive_workload import redrive; redrive(sys.argv[1])"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code, str(path)], cwd=ROOT, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            reported = 0
            while reported < progress:
                reported = int(line_of(process))
            process.send_signal(signal.SIGKILL)
            assert process.stdout is not None
            with kill_after(process):
                reported = max(reported, *map(int, process.stdout.read().split()), 0)
        finally:
            process.kill()
    assert process.returncode == -signal.SIGKILL
    return reported


@pytest.mark.slow
def test_killed_redrive_resumes_without_loss_or_duplicates(
    tmp_path: Path,
) -> None:
    path = tmp_path / "q.db"
    redrive_workload.create_dead_letters(path, COUNT)
    for progress in (COUNT // 5, COUNT // 7):
        reported = killed_at(path, progress)
        with open_engine(path, maintenance=False) as engine:
            engine.maintenance.recount()
            assert redrive_workload.problems(engine, COUNT) == []
            moved = engine.queues["orders"].stored
            assert moved == COUNT - engine.queues["orders"].dead
            assert moved >= reported
            assert moved % DEAD_LETTER_BATCH == 0
    broker = Broker(path, durability="normal")
    orders = broker.queue("orders")
    left = orders.stats().dead
    assert 0 < COUNT - left < MATCHING
    assert len(orders.dead.redrive(reason="rejected")) == MATCHING - (COUNT - left)
    assert isinstance(broker.backend, Engine)
    assert redrive_workload.problems(broker.backend, COUNT) == []
    assert (orders.stats().dead, orders.stats().stored) == (COUNT - MATCHING, MATCHING)
    broker.stop()


class DuplicatingRedrive(RedriveTask):
    """Puts the messages again without deleting the dead letters."""

    __slots__ = ()

    def prepare(self) -> list[Op]:
        (letter,) = self._rows
        return [PutRows(self._queue.id, 0, [row(letter.body)])]

    def apply(self) -> None:
        return


def test_check_detects_duplicated_lost_and_mislabelled_messages(
    tmp_path: Path,
) -> None:
    path = tmp_path / "q.db"
    redrive_workload.create_dead_letters(path, 10)
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("orders")
        assert redrive_workload.problems(engine, 10) == []
        letters = engine.store.dead(queue.id, 0, 10)
        engine.writer.run(DuplicatingRedrive(engine, queue, letters[:1]))
        found = redrive_workload.problems(engine, 10)
        assert found == ["0 has the wrong origin header", "0 exists 2 times"]
        engine.writer.run(RedriveTask(engine, queue, letters[7:8]))
        assert "7 was moved but does not match" in redrive_workload.problems(engine, 10)
        assert "10 is lost" in redrive_workload.problems(engine, 11)
