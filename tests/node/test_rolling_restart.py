"""A rolling restart with new code, while a producer keeps running."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections import Counter
from pathlib import Path

import pytest

from embedq import Broker
from tests.app.harness import wait_until
from tests.processes import kill, lines_until

pytestmark = pytest.mark.reliability

ROOT = Path(__file__).resolve().parents[2]
PROCESSES = 2
#: Handler concurrency per process.
SLOTS = 2

#: The handler has a different name in each version.
APPLICATION = """
import os, sys, time
from embedq import Broker
{planted}
broker = Broker(sys.argv[1], grace="20s")

@broker.queue("orders", int).consumer(concurrency={slots})
def handle_{version}(number: int) -> None:
    time.sleep(0.01)
    if number in skipped:
        return
    os.write(out, f"{version} {{number}}\\n".encode())

out = os.open(sys.argv[2], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
broker.on("consumer_registered", lambda _: print("consumes", flush=True))
broker.run()
"""
#: Planted fault: one message is acked without being handled.
SKIPS = "skipped = {7}"
NOTHING = "skipped = set()"


def records(folder: Path) -> list[list[str]]:
    return [line.split() for line in (folder / "out").read_text().splitlines()]


class Fleet:
    """Application processes that share one database."""

    def __init__(self, folder: Path, planted: str) -> None:
        self.folder = folder
        self.path = folder / "app.db"
        self.planted = planted
        self.processes: list[subprocess.Popen[str]] = []

    def start(self, version: str) -> subprocess.Popen[str]:
        """Start a process and wait until its consumer is running."""
        program = self.folder / f"application_{version}.py"
        program.write_text(APPLICATION.format(version=version, slots=SLOTS, planted=self.planted))
        process = subprocess.Popen(
            [sys.executable, str(program), str(self.path), str(self.folder / "out")],
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
        )
        self.processes.append(process)
        lines_until(process, "consumes")
        return process

    def roll(self, old: list[subprocess.Popen[str]]) -> None:
        """Replace each application: the old one drains, then the new one starts."""
        for process in old:
            process.terminate()
            assert process.wait(60) == 0
            self.start("new")

    def handled(self) -> Counter[int]:
        """Return how often each number was handled."""
        return Counter(int(number) for _, number in records(self.folder))


def restart_all(folder: Path, planted: str = NOTHING) -> tuple[list[int], Counter[int], list[str]]:
    """Return the confirmed puts, the handled counts and the versions seen after the restart."""
    fleet = Fleet(folder, planted)
    confirmed: list[int] = []
    over = threading.Event()

    def produce() -> None:
        with Broker(fleet.path, role="client") as broker:
            orders = broker.queue("orders", int)
            while not over.wait(0.01):
                number = len(confirmed)
                orders.put_many([number, number + 1, number + 2])
                confirmed.extend([number, number + 1, number + 2])

    producer = threading.Thread(target=produce)
    try:
        old = [fleet.start("old") for _ in range(PROCESSES)]
        producer.start()
        wait_until(lambda: len(fleet.handled()) > 20)
        fleet.roll(old)
        at_the_end = len(records(folder))
        wait_until(lambda: len(records(folder)) > at_the_end + 10)
        over.set()
        producer.join(60)
        with Broker(fleet.path, role="client") as broker:
            orders = broker.queue("orders")
            wait_until(lambda: not orders.stats().length)
        for process in fleet.processes[PROCESSES:]:
            process.terminate()
            assert process.wait(60) == 0
    finally:
        over.set()
        for process in fleet.processes:
            kill(process)
            process.communicate()
    with Broker(fleet.path, role="host") as broker:
        assert broker.queue("orders").stats().length == 0
    return confirmed, fleet.handled(), [words[0] for words in records(folder)[at_the_end:]]


def test_rolling_restart_neither_loses_nor_repeats_messages(tmp_path: Path) -> None:
    confirmed, handled, at_the_end = restart_all(tmp_path)
    assert handled == dict.fromkeys(confirmed, 1)
    assert set(at_the_end) == {"new"}


def test_planted_fault_skipping_a_message_is_detected(tmp_path: Path) -> None:
    confirmed, handled, _ = restart_all(tmp_path, SKIPS)
    assert set(confirmed) - handled.keys() == {7}
