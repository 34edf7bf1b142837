"""Executors refuse calls during the exit. Consumers continue, unless `stop()` precedes it."""

import sys
from collections import Counter

import pytest

from embedq import Broker
from tests.processes import run

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        (3, 12) <= sys.version_info < (3, 12, 3),
        reason="only on a Python that starts threads during its exit",
    ),
]

BACKLOG = """
import asyncio, atexit, sys, threading, time
from embedq import Broker, RetryPolicy

broker, has_begun = Broker(sys.argv[1], durability="normal"), threading.Event()

@broker.job(name="mail", retry=RetryPolicy(max_attempts=1), concurrency=1)
async def mail():
    await asyncio.to_thread(time.sleep, 0.05)

@broker.job
async def report():
    await asyncio.to_thread(lambda: (has_begun.set(), time.sleep(2)))

broker.start()
broker.jobs.enqueue_many([mail.call() for _ in range(200)])
report.enqueue()
has_begun.wait()
broker.stop(grace=0)
"""

#: The first call is refused, and its retry needs no executor.
EXIT_HANDLER = """
import atexit, time
from concurrent.futures import ThreadPoolExecutor
from embedq import Broker, RetryPolicy

broker, calls, handled = Broker({path!r}, durability="normal"), [], []
events = broker.queue("events", int, retry=RetryPolicy(base="10ms"), **{options})

@events.consumer
def handle(number: int):
    calls.append(number)
    if len(calls) == 1:
        ThreadPoolExecutor(1).submit(int)
    handled.append(number)

@atexit.register
def flush():
    for number in range(10):
        events.put(number)
        {wait}
    print(len(calls), len(handled))

broker.start()
"""


def test_stop_keeps_the_attempts_of_a_backlog_while_a_call_delays_the_exit(path):
    run([sys.executable, "-c", BACKLOG, path], check=True)
    with Broker(path) as broker:
        states = Counter(job.state for job in broker.jobs.list(name="mail", limit=200))
    assert states.keys() <= {"queued", "succeeded"}
    assert states.total() == 200


@pytest.mark.parametrize(
    ("in_memory", "options", "wait"),
    [
        (False, {}, "while number not in handled: time.sleep(0.01)"),
        (True, {}, "events.join()"),
        (False, {"max_length": 2, "when_full": "drop_oldest"}, "events.join()"),
        (False, {"max_length": 2, "when_full": "reject"}, "events.join()"),
        (False, {"max_length": 2}, "number == 9 and events.join()"),
    ],
)
def test_exit_handler_finishes_its_work_after_a_refused_call(path, in_memory, options, wait):
    location = ":memory:" if in_memory else str(path)
    program = EXIT_HANDLER.format(path=location, options=options, wait=wait)
    done = run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.stdout.split() == ["11", "10"], done.stderr
