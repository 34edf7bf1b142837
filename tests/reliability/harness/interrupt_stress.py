"""Interrupt `put`, `get` and `ack` at random points while other threads use the same queue.

Usage: python -m tests.reliability.harness.interrupt_stress PATH ROLE SOURCE SEED INTERRUPTIONS

SOURCE is "timer" for real signals, or "trace" for points drawn evenly from the whole call. The
seed selects the calls and points, but not the schedule of the threads. After a hang, the program
prints all stacks and fails.
"""

import faulthandler
import itertools
import logging
import os
import random
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress

from embedq import Broker, EmbedqError, Empty, StaleLease
from tests.reliability.interrupt_injection import Interruption

HANG_S = float(os.environ.get("EMBEDQ_TEST_HANG_S", "60"))
#: More than the number of interruption points in most calls.
MAX_POINT = 450


class Workload:
    def __init__(self, broker: Broker, seed: int) -> None:
        self.random = random.Random(seed)
        # Only the lease of a delivery that an interrupted caller has dropped needs to expire.
        self.queue = broker.queue("q", int, lease="1s", max_attempts=100)
        self.numbers = itertools.count()
        self.confirmed: set[int] = set()
        self.handled: set[int] = set()
        self.stopping = False
        self.interrupted_at: list[str | None] = []

    def put(self, **options: object) -> None:
        number = next(self.numbers)
        self.queue.put(number, **options)
        self.confirmed.add(number)

    def get_and_ack(self, timeout: float = 0.002) -> None:
        with suppress(Empty, StaleLease):
            delivery = self.queue.get(timeout)
            self.handled.add(delivery.body)
            delivery.ack()

    def next_call(self) -> Callable[[], None]:
        options = self.random.choice([{}, {}, {"priority": 1}, {"delay": 0.002}, None, None])
        return self.get_and_ack if options is None else lambda: self.put(**options)

    def produce(self) -> None:
        while not self.stopping:
            self.put()
            self.get_and_ack(0.01)

    def consume(self) -> None:
        while not self.stopping:
            self.get_and_ack(0.2)


def interrupt_by_trace(workload: Workload) -> None:
    while True:
        interruption = Interruption(workload.random.randint(1, MAX_POINT))
        if interruption.during(workload.next_call()):
            workload.interrupted_at.append(interruption.where)
            return


def interrupt_by_timer(workload: Workload) -> None:
    # Python only prints an exception in a finalizer, so the number of calls is limited.
    with suppress(KeyboardInterrupt):
        signal.setitimer(signal.ITIMER_REAL, workload.random.uniform(0.00002, 0.001))
        try:
            for _ in range(100):
                workload.next_call()()
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)


def describe(host: Broker) -> str:
    (group,) = host.backend.queues["q"].groups
    leases = [(lease, lease.liveness_check) for lease in group.leases.values()]
    stored = [message.seq for message in host.backend.peek(group.queue)]
    return f"{group}, {len(group.waiters)} waiters, leases: {leases}, stored: {stored}"


def main(path: str, role: str, source: str, seed: str, interruptions: str) -> None:
    logging.disable()
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    sys.setswitchinterval(0.0001)
    faulthandler.dump_traceback_later(HANG_S, exit=True)
    host = Broker(path, durability="normal")
    host.queue("other").put(0)
    broker = host if role == "host" else Broker(path, role="client")
    workload = Workload(broker, int(seed))
    interrupt = interrupt_by_timer if source == "timer" else interrupt_by_trace

    @workload.queue.consumer
    def handle(number: int) -> None:
        workload.handled.add(number)

    with broker:
        workload.put(), workload.put(delay=0.002), workload.get_and_ack()  # loads the modules
        threads = [threading.Thread(target=each) for each in (workload.produce, workload.consume)]
        for thread in threads:
            thread.start()
        for _ in range(int(interruptions)):
            faulthandler.dump_traceback_later(HANG_S, exit=True)
            interrupt(workload)
        assert all(thread.is_alive() for thread in threads), "a thread has failed"
        workload.stopping = True
        for thread in threads:
            thread.join()
        try:
            workload.queue.join(HANG_S / 2)
        except (EmbedqError, TimeoutError) as error:
            error.add_note(describe(host))
            error.add_note(f"traced interruptions: {workload.interrupted_at}")
            raise
        assert workload.confirmed <= workload.handled, "a confirmed message was lost"
        assert broker.stats().trouble is None
    host.stop()


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except BaseException as error:  # noqa: BLE001  # the other threads would prevent the exit
        sys.excepthook(type(error), error, error.__traceback__)
        os._exit(1)
