"""A host whose consumer logs the number and attempt of each message. It also runs on 0.10.0.

Arguments: the database, "thread" or "task", and optionally the number at which to be killed. With
a fourth argument, the kill follows that many seconds later, at an arbitrary instruction.
"""

import os
import signal
import sys
import threading
import time
from importlib import import_module

from embedq import Broker, Delivery, __version__


def main(path, kind, fatal=None, delay=None):
    log = os.open(f"{path}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    broker = Broker(path)
    numbers = broker.queue("numbers", int)

    def thread(number: int, delivery: Delivery):
        leased = len(delivery.lease.group.leases)
        os.write(log, f"{number} {delivery.attempt} {leased}\n".encode())
        if str(number) == fatal:
            if delay is None:
                os.kill(os.getpid(), signal.SIGKILL)
            signal.setitimer(signal.ITIMER_REAL, float(delay))  # SIGALRM is fatal by default

    async def task(number: int, delivery: Delivery):
        thread(number, delivery)

    if fatal is not None:
        make_claim_sizes_deterministic(broker)
    numbers.consumer(thread if kind == "thread" else task)
    with broker:
        while fatal is not None or numbers.peek(1):
            time.sleep(0.02)


def make_claim_sizes_deterministic(broker):
    # One test lets release 0.10.0 write the progress table.
    package = "embedq.workers" if __version__.startswith("0.10.") else "embedq.workers.claiming"
    prefetch = import_module(f"{package}.prefetch")

    prefetch.PREFETCH_S = prefetch.HOLD_S = 1e6
    capacity = prefetch.Prefetcher.capacity

    def open_first(prefetcher):
        prefetcher.tracker.open()
        return capacity(prefetcher)

    prefetch.Prefetcher.capacity = open_first
    broker.stats()
    for each in threading.enumerate():
        if each.name == "embedq-ipc-start":
            each.join()  # starting the server recalls prefetched messages


if __name__ == "__main__":
    main(*sys.argv[1:])
