"""A process that runs until its input ends. A "worker" has a job that ignores its timeout."""

# ruff: noqa: T201

import sys
import threading

from embedq import Broker, RetryPolicy
from embedq.workers.pools import thread_pool

location, role = sys.argv[1:]
thread_pool.CANCEL_GRACE_S = 0.02
broker, is_stuck = Broker(location, durability="normal"), threading.Event()


def work(name: str) -> None:
    threading.Event().wait()


if role == "worker":
    job = broker.job(work, name="work", queue="q", retry=RetryPolicy(3, base=0), timeout=0.1)
    broker.on("stuck_slot", lambda _: is_stuck.set())
    broker.start()
    job.using(ordering_key="k").enqueue("hang")
    is_stuck.wait()
broker.wait_until_served()
print("ready", flush=True)
if sys.stdin.readline():
    broker.stop(0)
    print("stopped", flush=True)
sys.stdin.read()
