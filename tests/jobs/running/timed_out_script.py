"""A script that stops and exits while the last attempt of a job ignores its timeout."""

# ruff: noqa: T201

import os
import shutil
import sys
import threading
from pathlib import Path

from embedq import Broker, RetryPolicy
from embedq.workers.pools import thread_pool

path, ending = sys.argv[1:]
thread_pool.CANCEL_GRACE_S = 0.02
broker, is_stuck = Broker(path, durability="normal", grace=0), threading.Event()


@broker.job(name="work", queue="q", retry=RetryPolicy(1), timeout=0.1)
def work() -> None:
    threading.Event().wait()


broker.on("stuck_slot", lambda _: is_stuck.set())
broker.on("dead", lambda _: print("dead", flush=True))
with broker:
    work.using(ordering_key="k").enqueue()
    is_stuck.wait()
if ending == "os._exit":
    os._exit(0)
elif ending == "delete":
    shutil.rmtree(Path(path).parent)
