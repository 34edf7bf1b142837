"""Poison messages that crash their host, for each kind of crash and consumer (P5)."""

import os
import re
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from embedq import Broker
from embedq.envelope.lifecycle import Outcome
from embedq.message import DeadLetter
from tests.reliability.harness import launcher
from tests.reliability.harness.crashing_host import CRASHES, MAX_ATTEMPTS, MAX_CRASHES

pytestmark = pytest.mark.reliability

NEIGHBOURS = [f"n{number}" for number in range(8)]
MAX_STARTS = 7


class Scenario:
    """A database, the crashing host that runs on it, and its log."""

    def __init__(self, folder: Path, *bodies: str, groups: tuple[str, ...] = ("default",)) -> None:
        self.path = folder / "q.db"
        self.log = folder / "log"
        self.codes: list[int] = []
        broker = Broker(self.path)
        queue = broker.queue("orders", str)
        for group in groups:
            queue.group(group, start="beginning")
        for body in bodies:
            options: dict[str, Any] = {"ordering_key": body[-1]} if ":" in body else {}
            queue.put(body, **options)
        broker.stop()

    def run(self, kind: str, how: str = "SIGKILL", *more: str) -> "Scenario":
        """Restart the host until it exits normally."""
        command = ["-m", "tests.reliability.harness.crashing_host", self.path, self.log, kind, how]
        errors = self.log.with_name("errors")
        while not self.codes or self.codes[-1] != 0:
            assert len(self.codes) < MAX_STARTS, f"the host keeps crashing: {self.codes}"
            with errors.open("wb") as output:
                self.codes.append(launcher.run([*command, *more], output=output))
            # The only traceback is that of a crash, in the record of its dead letter.
            rest = re.sub(r"was dead-lettered: crashed .*\nTraceback", "", errors.read_text())
            assert "Traceback" not in rest, errors.read_text()
        return self

    def count(self, what: str, group: str = "default") -> Counter[str]:
        lines = [line.split() for line in self.log.read_text().splitlines()]
        return Counter(body for word, of, body in lines if (word, of) == (what, group))

    def order(self, what: str) -> list[str]:
        lines = [line.split() for line in self.log.read_text().splitlines()]
        return [body for word, _, body in lines if word == what]

    def dead(self) -> dict[str, DeadLetter]:
        broker = Broker(self.path)
        letters = broker.queue("orders", str).dead.list()
        broker.stop()
        return {letter.body.decode(): letter for letter in letters}


def check_poison_message(scenario: Scenario, how: str) -> None:
    """Assert that only the poison message is dead-lettered, after MAX_CRASHES attempts."""
    assert scenario.codes == [*[CRASHES[how][1]] * MAX_CRASHES, 0]
    assert scenario.count("start")["k"] == MAX_CRASHES
    letter = scenario.dead()["k"]
    assert letter.reason == "crashed"
    assert [attempt.attempt for attempt in letter.attempts] == [1, 2, 3]
    assert list(scenario.dead()) == ["k"]
    starts, done = scenario.count("start"), scenario.count("done")
    assert set(done) == set(NEIGHBOURS)
    # Other messages are interrupted at most once, because crash suspects run one at a time.
    assert max(starts[name] for name in NEIGHBOURS) <= 2


#: Each kind of consumer and of crash once; more combinations with EMBEDQ_TEST_LONG=1.
CASES = [("pull", "SIGKILL"), ("async", "exit"), ("batch", "abort"), ("thread", "SIGSEGV")]
if os.environ.get("EMBEDQ_TEST_LONG"):
    CASES += [("pull", "exit"), ("async", "SIGSEGV"), ("batch", "SIGSEGV")]


@pytest.mark.parametrize(("kind", "how"), CASES)
def test_only_the_poison_message_is_dead_lettered(tmp_path, kind, how):
    scenario = Scenario(tmp_path, *NEIGHBOURS[:3], "k", *NEIGHBOURS[3:])
    check_poison_message(scenario.run(kind, how), how)


def test_uncounted_crash_is_detected(tmp_path):
    scenario = Scenario(tmp_path, "k", *NEIGHBOURS)
    with pytest.raises(AssertionError, match="keeps crashing"):
        check_poison_message(scenario.run("thread", "SIGKILL", "uncounted"), "SIGKILL")


def test_ordering_key_waits_until_the_poison_message_is_dead(tmp_path):
    scenario = Scenario(tmp_path, "k:a", "n0:b", "n1:a", "n2:a", "n3:b")
    scenario.run("thread")
    assert list(scenario.dead()) == ["k:a"]
    started = scenario.order("start")
    assert started.count("k:a") == MAX_CRASHES
    last = len(started) - 1 - started[::-1].index("k:a")
    assert [body for body in started[:last] if body in {"n1:a", "n2:a"}] == []
    assert [body for body in scenario.order("done") if body.endswith("a")] == ["n1:a", "n2:a"]
    assert set(scenario.count("done")) == {"n0:b", "n1:a", "n2:a", "n3:b"}


def test_poison_message_of_one_group_succeeds_in_another(tmp_path):
    scenario = Scenario(tmp_path, "n0", "k", "n1", groups=("crashing", "harmless"))
    scenario.run("groups")
    assert scenario.count("start", "crashing")["k"] == MAX_CRASHES
    assert {body: letter.group for body, letter in scenario.dead().items()} == {"k": "crashing"}
    assert set(scenario.count("done", "harmless")) == {"n0", "k", "n1"}
    assert set(scenario.count("done", "crashing")) == {"n0", "n1"}


@pytest.mark.parametrize("kind", ["thread", "pull"])
def test_crash_after_a_confirmed_ack_causes_no_redelivery(tmp_path, kind):
    scenario = Scenario(tmp_path, "ack", "n0").run(kind)
    assert scenario.codes == [-9, 0]
    assert scenario.count("start")["ack"] == 1
    assert scenario.dead() == {}


def test_crash_after_a_confirmed_nack_counts_as_a_failure(tmp_path):
    scenario = Scenario(tmp_path, "nack", "n0").run("pull")
    assert scenario.codes == [*[-9] * MAX_ATTEMPTS, 0]
    assert scenario.count("start")["nack"] == MAX_ATTEMPTS
    assert {body: letter.reason for body, letter in scenario.dead().items()} == {
        "nack": "max_attempts"
    }


def test_retry_claimed_by_another_thread_before_the_crash_counts_as_a_crash(tmp_path):
    scenario = Scenario(tmp_path, "nack", "n0").run("thread")
    assert set(scenario.codes[:-1]) == {-9}
    assert MAX_ATTEMPTS // 2 <= len(scenario.codes) - 1 <= MAX_ATTEMPTS
    # An attempt can be counted before its handler logs the start.
    assert MAX_ATTEMPTS // 2 <= scenario.count("start")["nack"] <= MAX_ATTEMPTS
    assert list(scenario.dead()) == ["nack"]
    letter = scenario.dead()["nack"]
    # Thread timing decides whether the last attempt failed or crashed.
    last_crashed = letter.attempts[-1].outcome is Outcome.CRASHED
    assert letter.reason == ("crashed" if last_crashed else "max_attempts")


@pytest.mark.parametrize("kind", ["thread", "async", "batch", "pull"])
def test_message_that_crashes_once_succeeds_on_the_second_attempt(tmp_path, kind):
    scenario = Scenario(tmp_path, "n0", "once", "n1").run(kind)
    assert scenario.codes == [-9, 0]
    assert scenario.count("start")["once"] == 2
    assert set(scenario.count("done")) == {"n0", "once", "n1"}
    assert scenario.dead() == {}
