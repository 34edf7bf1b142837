"""A process that is the host when its exit handler runs.

Arguments: the path or URL, and optionally "no-late-threads" to behave like Python 3.12.1. The
process waits for a line of input after each line that it prints.
"""

import atexit
import os
import sys
import threading

from embedq import Broker
from embedq.support import executors
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

broker = Broker(sys.argv[1])


@broker.job(name="double")
def double(number: int) -> int:
    return 2 * number


def refuse_late_threads():
    start = threading.Thread.start

    def start_unless_exiting(thread):
        if not threading.main_thread().is_alive():
            raise RuntimeError("can't create new thread at interpreter shutdown")
        start(thread)

    threading.Thread.start = start_unless_exiting
    executors._STARTS_LATE_THREADS = False


def pause(output):
    print(output, flush=True)  # noqa: T201
    sys.stdin.readline()


def is_host():
    return broker.backend.host_pid == os.getpid()


def use_broker():
    pause("exiting")
    broker.queue("farewells").put("goodbye")
    pause(double.enqueue(21).result(TIMEOUT_S))


if __name__ == "__main__":
    if "no-late-threads" in sys.argv:
        refuse_late_threads()
    broker.queue("events").put("started")
    pause("connected")
    wait_until(is_host)
    atexit.register(use_broker)
