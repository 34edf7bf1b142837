"""A consumer or job that kills its process group in the first attempt of one message.

The argument is a JSON array of its kind, its pool, the options of the broker and its own options.
Each call appends its number to the file `log`.
"""

import json
import os
import signal
import sys

from embedq import Broker
from embedq.workers.claiming import prefetch

FATAL = 150
prefetch.PREFETCH_S = prefetch.HOLD_S = 1e6  # prefetching does not depend on the machine's speed

kind, pool, broker_options, options = json.loads(sys.argv[1])
broker = Broker(**broker_options)
log = os.open("log", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def handle(number: int) -> None:
    os.write(log, b"%d\n" % number)
    if number == FATAL:
        os.killpg(os.getsid(0), signal.SIGKILL)


async def handle_async(number: int) -> None:
    handle(number)


handler = handle_async if pool == "task" else handle
if pool == "process":
    options["pool"] = "process"
if kind == "job":
    job = broker.job(name="numbers", **options)(handler)
else:
    broker.queue("numbers", int).consumer(**options)(handler)

if __name__ == "__main__":
    numbers = range(2 * FATAL)
    if kind == "job":
        broker.jobs.enqueue_many(map(job.call, numbers))
    else:
        broker.queue("numbers", int).put_many(numbers)
    broker.run()
