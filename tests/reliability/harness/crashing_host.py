"""A host whose messages crash it. Tests restart it until it exits normally.

Arguments: DATABASE LOG KIND HOW [uncounted]

The body selects the behaviour: "n…" succeeds, "k…" crashes, "ack" and "nack" crash after settling,
and "once" crashes on the first attempt. `uncounted` is a planted fault that discards the attempts
that were running at the last crash.
"""

from __future__ import annotations

import asyncio
import faulthandler
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable, Sequence

from embedq import Batch, Broker, Delivery, Queue, RetryPolicy
from embedq.broker.engine import Engine

#: Ways to crash, and the resulting exit codes.
CRASHES: dict[str, tuple[Callable[[], object], int]] = {
    "SIGKILL": (lambda: os.kill(os.getpid(), signal.SIGKILL), -9),
    "SIGSEGV": (getattr(faulthandler, "_sigsegv"), -11),  # noqa: B009
    "abort": (os.abort, -6),
    "exit": (lambda: os._exit(7), 7),
}
MAX_ATTEMPTS = 5
MAX_CRASHES = 3


class CrashingHost:
    def __init__(self, path: str, log: str, kind: str, how: str) -> None:
        self.broker = Broker(path)
        retry = RetryPolicy(max_attempts=MAX_ATTEMPTS, base=0, cap=0)
        self.queue: Queue[str] = self.broker.queue(
            "orders", str, retry=retry, max_crashes=MAX_CRASHES
        )
        self._log = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._kind = kind
        self._kill = CRASHES[how][0]
        self._sleep = threading.Event()

    def write_log(self, what: str, body: str, group: str = "default") -> None:
        os.write(self._log, f"{what} {group} {body}\n".encode())

    def consume(self) -> None:
        kinds: dict[str, Callable[[], object]] = {
            "thread": lambda: self.queue.consumer(concurrency=4)(self.thread),
            "async": lambda: self.queue.consumer(concurrency=4)(self.coroutine),
            "batch": lambda: self.queue.consumer(batch=4)(self.batch),
            "groups": self._two_groups,
            "pull": lambda: None,
        }
        kinds[self._kind]()

    def _two_groups(self) -> None:
        self.queue.group("crashing", start="beginning")
        self.queue.group("harmless", start="beginning")
        self.queue.consumer(group="crashing")(self.thread)
        self.queue.consumer(group="harmless")(self.harmless)

    def thread(self, body: str, delivery: Delivery[str]) -> None:
        self.write_log("start", body, delivery.group)
        self._sleep.wait(0.02)  # lets other handlers start
        self.act(body, delivery)
        self.write_log("done", body, delivery.group)

    def act(self, body: str, delivery: Delivery[str]) -> None:
        """Crash if the body requests it."""
        if body == "ack":
            delivery.ack()
        elif body == "nack":
            delivery.nack()
        elif not body.startswith("k") and (body != "once" or delivery.attempt > 1):
            return
        self._kill()

    async def coroutine(self, body: str, delivery: Delivery[str]) -> None:
        self.write_log("start", body)
        await asyncio.sleep(0.02)
        self.act(body, delivery)
        self.write_log("done", body)

    def batch(self, bodies: Batch[str]) -> None:
        for body in bodies:
            self.write_log("start", body)
        for body, delivery in zip(bodies, bodies.deliveries, strict=True):
            self.act(body, delivery)
        for body in bodies:
            self.write_log("done", body)

    def harmless(self, body: str, delivery: Delivery[str]) -> None:
        self.write_log("start", body, delivery.group)
        self.write_log("done", body, delivery.group)

    def pull(self) -> None:
        for delivery in self.queue.get_many(1, timeout=0.01):
            with delivery:
                self.write_log("start", delivery.body)
                self.act(delivery.body, delivery)
                self.write_log("done", delivery.body)

    def run(self) -> None:
        """Run until the queue is empty."""
        self.consume()
        with self.broker:
            engine = self.broker.backend
            assert isinstance(engine, Engine)
            engine.maintenance.recount()
            while any(group.waiting or group.leases for group in engine.groups()):
                if self._kind == "pull":
                    self.pull()
                self._sleep.wait(0.005)


def main(arguments: Sequence[str]) -> None:
    path, log, kind, how, *more = arguments
    logging.getLogger("embedq").setLevel(logging.CRITICAL)
    if "uncounted" in more:
        from tests.reliability.harness.broker_host import uncount

        uncount(path)
    CrashingHost(path, log, kind, how).run()


if __name__ == "__main__":
    main(sys.argv[1:])
