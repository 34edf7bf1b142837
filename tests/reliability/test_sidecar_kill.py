"""Killing the sidecar under load loses, duplicates and repeats nothing."""

from __future__ import annotations

import itertools
import os
import signal
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from embedq import Broker, Empty, Message, Queue, StaleLease
from embedq.errors import HostGone, NoHost
from tests.app.postgres_cluster import on_another_machine
from tests.polling import wait_until

pytestmark = pytest.mark.reliability

THREADS = 6
KILLS = 8 if os.environ.get("EMBEDQ_TEST_LONG") else 2

#: A sitecustomize module that deletes the oldest confirmed put when a sidecar restarts.
FAULT = """
import os, sqlite3, sys

log = sys.orig_argv[-1] + "-wal"
if "embedq.node.sidecar" in sys.orig_argv and os.path.exists(log):
    db = sqlite3.connect(sys.orig_argv[-1], isolation_level=None)
    orders = "SELECT id FROM queue WHERE name='orders'"
    db.execute(f"DELETE FROM msg WHERE seq=(SELECT min(seq) FROM msg WHERE queue=({orders}))")
    db.close()
"""


class Load:
    """Producer threads and one consumer thread.

    `put` and `acked` are the confirmed numbers. `again` are those delivered after their ack.
    """

    def __init__(self, broker: Broker) -> None:
        self.orders = broker.queue("orders", int)
        self.work = broker.queue("work", int)
        self.work.put_many(range(10_000))
        self.put: list[list[int]] = [[] for _ in range(THREADS)]
        self.acked: set[int] = set()
        self.again: list[int] = []
        self._stop = threading.Event()
        self._threads = [
            *(threading.Thread(target=self._puts, args=(n,)) for n in range(THREADS)),
            threading.Thread(target=self._takes),
        ]
        for thread in self._threads:
            thread.start()

    def _puts(self, number: int) -> None:
        for body in itertools.count(number * 1_000_000):
            if self._stop.is_set():
                return
            try:
                self.orders.put(body)
            except NoHost:
                continue  # the outcome is unknown (P10)
            self.put[number].append(body)

    def _takes(self) -> None:
        while not self._stop.is_set():
            try:
                with self.work.get(5) as delivery:
                    if delivery.body in self.acked:
                        self.again.append(delivery.body)
                self.acked.add(delivery.body)
            except (Empty, NoHost, HostGone, StaleLease):  # the outcome is unknown
                continue

    def wait_for_progress(self) -> None:
        """Wait until every thread has made progress."""
        minimum, acked = min(map(len, self.put)) + 10, len(self.acked) + 10
        wait_until(lambda: min(map(len, self.put)) >= minimum and len(self.acked) >= acked, 60)

    def end(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(60)

    def faults(self) -> list[str]:
        """Describe the lost, duplicated and redelivered messages."""
        stored = Counter(int(message.body) for message in everything(self.orders))
        left = {int(message.body) for message in everything(self.work)}
        confirmed = {body for each in self.put for body in each}
        found = {
            "lost": confirmed - stored.keys(),
            "doubled": {body for body, times in stored.items() if times > 1},
            "delivered again": set(self.again),
            "acked and still there": self.acked & left,
        }
        return [f"{len(bodies)} {what}" for what, bodies in found.items() if bodies]


def everything(queue: Queue[Any]) -> Iterator[Message]:
    after = 0
    while messages := queue.peek(1000, after):
        yield from messages
        after = messages[-1].seq


def faults_of_kills(path: Path, kills: int, route: str = "socket") -> list[str]:
    with ExitStack() as stack:
        broker = client = stack.enter_context(Broker(path, sidecar=True))
        if route == "database":
            client = stack.enter_context(Broker(on_another_machine(path), role="client"))
        load = Load(client)
        try:
            for _ in range(kills):
                load.wait_for_progress()
                assert client.backend.route == route
                host = wait_until(lambda: broker.backend.host_pid)
                assert host != os.getpid()
                os.kill(host, signal.SIGKILL)
            load.wait_for_progress()
        finally:
            load.end()
        return load.faults()


def test_killed_sidecar_loses_and_repeats_nothing(route: str, host_path: Path) -> None:
    assert faults_of_kills(host_path, KILLS, route) == []


def test_sidecar_that_loses_commits_is_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    planted = tmp_path / "planted"
    planted.mkdir()
    (planted / "sitecustomize.py").write_text(FAULT)
    monkeypatch.syspath_prepend(planted)
    assert any("lost" in fault for fault in faults_of_kills(tmp_path / "app.db", 1))
