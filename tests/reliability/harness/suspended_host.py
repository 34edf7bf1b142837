"""A host that the test suspends with SIGSTOP while every kind of consumer holds a lease.

Arguments: DATABASE [no-renewal]. Prints "ready", waits for a line, and prints its results as JSON.
`no-renewal` is a planted fault that disables lease renewal.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
import threading
import time
from collections import Counter
from contextlib import suppress
from typing import Any

from embedq import Broker, Delivery, Queue, StaleLease
from embedq.broker.state import Lease
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

LEASE_S = 0.3
#: The number of messages held without renewal.
PULLED = 20
#: Queues whose handlers are running during the suspension.
HANDLERS = ("thread", "batch", "loop")


class SuspendedHost:
    def __init__(self, path: str) -> None:
        self.broker = Broker(path)
        self.started: Counter[str] = Counter()
        self.go = threading.Event()
        self.result: dict[str, Any] = {}
        self._lock = threading.Lock()

    def queue(self, name: str) -> Queue[str]:
        """Declare a queue with a short lease."""
        return self.broker.queue(name, str, lease=LEASE_S)

    def consume(self) -> None:
        """Register handlers that block until `go` is set."""

        @self.queue("thread").consumer
        def on_thread(_: str, delivery: Delivery[str]) -> None:
            self._hold("thread", delivery)

        @self.queue("batch").consumer(batch=2)
        def in_batch(_: list[str]) -> None:
            self._count("batch")
            self.go.wait(TIMEOUT_S)

        @self.queue("loop").consumer
        async def on_loop(_: str) -> None:
            self._count("loop")
            await asyncio.to_thread(self.go.wait, TIMEOUT_S)

    def _hold(self, name: str, delivery: Delivery[str]) -> None:
        self._count(name)
        self.go.wait(TIMEOUT_S)
        self.result["cancel reason"] = delivery.cancelled.reason

    def _count(self, name: str) -> None:
        with self._lock:
            self.started[name] += 1

    def run(self) -> None:
        """Acquire the leases, wait for the test, then record which leases are still valid."""
        self.consume()
        pulled = self.queue("pulled")
        pulled.put_many([str(number) for number in range(PULLED)])
        block = self.queue("block")
        block.put("b")
        for name in HANDLERS:
            self.queue(name).put(name)
        with self.broker:
            held = pulled.get_many(PULLED)
            try:
                with block.get(timeout=60):
                    wait_until(lambda: len(self.started) == len(HANDLERS))
                    self._say("ready")
                    sys.stdin.readline()
                    self.result["extended"] = self._extends(held[0])
                    self._pull_again(pulled, held)
                self.result["block"] = "acked"
            except StaleLease:
                self.result["block"] = "stale"
            finally:
                self.go.set()
            wait_until(lambda: not any(map(self._left, (*HANDLERS, "pulled"))))
        self.result["started"] = dict(self.started)
        self._say(json.dumps(self.result))

    @staticmethod
    def _say(line: str) -> None:
        sys.stdout.write(f"{line}\n")
        sys.stdout.flush()

    @staticmethod
    def _extends(delivery: Delivery[str]) -> bool:
        """Wait until the lease has expired, and return whether it can still be extended."""
        end = time.monotonic() + TIMEOUT_S
        while delivery.lease.is_held and time.monotonic() < end:
            threading.Event().wait(0.005)
        try:
            delivery.extend("10s")
        except StaleLease:
            return False
        return True

    def _pull_again(self, pulled: Queue[str], held: list[Delivery[str]]) -> None:
        attempts: dict[int, int] = {}  # seq: attempt of the first redelivery
        open_: dict[int, Delivery[str]] = {}

        def pull() -> None:
            for delivery in pulled.get_many(PULLED, timeout=TIMEOUT_S):
                attempts.setdefault(delivery.seq, delivery.attempt)
                open_[delivery.seq] = delivery

        while len(attempts) < PULLED:
            pull()
        stale = 0
        for delivery, how in zip(
            held, ("ack", "nack", "reject", "release") * PULLED, strict=False
        ):
            try:
                getattr(delivery, how)()
            except StaleLease:
                stale += 1
        self.result["stale"] = stale
        self.result["attempts"] = list(attempts.values())
        self.result["same"] = sorted(attempts) == sorted(d.seq for d in held)
        while open_:
            for delivery in list(open_.values()):
                with suppress(StaleLease):  # may have expired again on a slow machine
                    delivery.ack()
                    del open_[delivery.seq]
            if open_:
                pull()
        self.result["more"] = len(pulled.get_many(PULLED)) + len(pulled.dead.list())

    def _left(self, name: str) -> int:
        group = self.queue(name).stats().group("default")
        return 0 if group is None else group.waiting + group.leased


if __name__ == "__main__":
    logging.getLogger("embedq").setLevel(logging.CRITICAL)
    if "no-renewal" in sys.argv:
        Lease.liveness_check = property(lambda _: None, lambda *_: None)
    SuspendedHost(sys.argv[1]).run()
