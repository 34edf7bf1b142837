"""Attempt limits and isolation for messages that crash the host."""

import os
import re
import sys
from collections import Counter
from pathlib import Path

import pytest

from embedq.broker.host import open_engine
from embedq.envelope.lifecycle import Reason
from embedq.storage.rows import DeadRow
from tests import processes
from tests.processes import PYTHONPATH
from tests.workers.crash_codes import ABORTED, SEGFAULT

PROGRAM = Path(__file__).with_name("crash_program.py")
pytestmark = pytest.mark.reliability


class Scenario:
    """A database and a host program that is restarted after each crash."""

    def __init__(
        self, folder: Path, bodies: list[str], *, max_attempts: int = 9, crashes: int = 3
    ) -> None:
        self.path = folder / "orders.db"
        self.log = folder / "log"
        self.policy = {"MAX_ATTEMPTS": str(max_attempts), "CRASHES": str(crashes)}
        self.codes: list[int] = []
        with open_engine(self.path) as engine:
            queue = engine.queue("orders")
            engine.group(queue)
            engine.put_many(queue, [body.encode() for body in bodies], 1)

    def run(self, kind: str, how: str = "SIGKILL", slots: int = 4) -> None:
        """Restart the program until it exits cleanly."""
        command = [sys.executable, str(PROGRAM), str(self.path), str(self.log), kind, how]
        environment = {
            **os.environ,
            "PYTHONPATH": PYTHONPATH,
            **self.policy,
        }
        while len(self.codes) < 30:
            ended = processes.run(
                [*command, str(slots)],
                env=environment,
                timeout=60,
                check=False,
                capture_output=True,
                text=True,
            )
            self.codes.append(ended.returncode)
            # The only traceback is that of a crash, in the record of its dead letter.
            rest = re.sub(r"was dead-lettered: crashed .*\nTraceback", "", ended.stderr)
            assert "Traceback" not in rest, ended.stderr
            if ended.returncode == 0:
                return
        pytest.fail(f"the program did not exit: {self.codes}")

    def count(self, what: str) -> Counter[str]:
        lines = [line.split() for line in self.log.read_text().splitlines()]
        return Counter(body for word, body in lines if word == what)

    def dead(self) -> dict[str, DeadRow]:
        with open_engine(self.path) as engine:
            queue = engine.existing_queue("orders")
            return {row.body.decode(): row for row in engine.store.dead(queue.id, 0, 100)}


HEALTHY = [f"n{n}" for n in range(12)]


@pytest.mark.parametrize("kind", ["thread", "async", "batch"])
def test_poison_message_is_dead_lettered_after_three_crashes(tmp_path, kind):
    scenario = Scenario(tmp_path, [*HEALTHY[:2], "k", *HEALTHY[2:]])
    scenario.run(kind)
    assert scenario.codes == [-9, -9, -9, 0]
    assert scenario.count("start")["k"] == 3
    assert not scenario.count("done")["k"]
    dead = scenario.dead()
    assert list(dead) == ["k"]
    assert dead["k"].reason == Reason.CRASHED
    assert "3 crashes" in dead["k"].detail
    assert set(scenario.count("done")) == set(HEALTHY)
    # Other messages are interrupted at most once, because suspects then run one at a time.
    assert max(scenario.count("start")[name] for name in HEALTHY) <= 2


@pytest.mark.parametrize(
    ("how", "code"), [("segfault", SEGFAULT), ("exit", 7), ("SIGABRT", ABORTED)]
)
def test_every_kind_of_abrupt_exit_counts_as_a_crash(tmp_path, how, code):
    scenario = Scenario(tmp_path, ["n0", "k", "n1"], crashes=1)
    scenario.run("thread", how, slots=1)
    assert scenario.codes == [code, 0]
    assert scenario.count("start")["k"] == 1
    assert list(scenario.dead()) == ["k"]
    assert set(scenario.count("done")) == {"n0", "n1"}


def test_crash_on_the_last_attempt_has_reason_crashed_below_max_crashes(tmp_path):
    scenario = Scenario(tmp_path, ["k", "n0"], max_attempts=2)
    scenario.run("thread", slots=1)
    assert scenario.codes == [-9, -9, 0]
    assert scenario.count("start")["k"] == 2
    assert scenario.dead()["k"].reason == Reason.CRASHED
    assert set(scenario.count("done")) == {"n0"}


@pytest.mark.parametrize("kind", ["thread", "async", "batch"])
def test_only_poison_messages_are_dead_lettered(tmp_path, kind):
    scenario = Scenario(tmp_path, ["n0", "k0", "n1", "n2", "k1", "n3", "k2", "n4"], crashes=2)
    scenario.run(kind)
    starts = scenario.count("start")
    assert set(scenario.dead()) == {"k0", "k1", "k2"}
    assert [starts[poison] for poison in sorted(scenario.dead())] == [2, 2, 2]
    assert set(scenario.count("done")) == {"n0", "n1", "n2", "n3", "n4"}
