"""A prefetching consumer that logs the times of each call, and is killed at message 50.

Arguments: the pool, and the keyword arguments of `Broker` as JSON.
"""

import json
import os
import signal
import sys
import time

from embedq import Broker, Delivery
from embedq.support.database_url import is_postgres_url
from embedq.workers.claiming import permit_window, prefetch
from tests.workers.claim_sizes import open_tracker_before_prefetching

FATAL = 50
POOL, OPTIONS = sys.argv[1], json.loads(sys.argv[2])
prefetch.PREFETCH_S = prefetch.HOLD_S = 1e6
open_tracker_before_prefetching(setattr)
permit_window.WINDOW_S = 0  # as for a handler that takes a millisecond or more
broker = Broker(**OPTIONS)


def now_ms():
    return int(time.time() * 1000)


def thread(number: int, delivery: Delivery):
    started = now_ms()
    while (ended := now_ms()) < started + 2:
        pass
    with open("log", "a") as log:  # noqa: PTH123
        print(number, started, ended, len(delivery.lease.group.leases), file=log)
    if number == FATAL:
        os.killpg(0, signal.SIGKILL)


async def task(number: int, delivery: Delivery):
    thread(number, delivery)


options = {"pool": "process"} if POOL == "process" else {}
if is_postgres_url(OPTIONS["path"]):
    options["prefetch"] = 512
broker.queue("numbers", int).consumer(task if POOL == "task" else thread, concurrency=1, **options)

if __name__ == "__main__":
    broker.holder.node.wait_until_served()
    broker.run()
