"""A child of `multiprocessing` that ends while a job with a key ignores its timeout."""

import multiprocessing
import sys
import threading

from embedq import Broker, RetryPolicy
from embedq.workers.pools import thread_pool


def work() -> None:
    threading.Event().wait()


def child(path: str, ending: str) -> None:
    thread_pool.CANCEL_GRACE_S = 0.02
    broker, is_stuck = Broker(path, durability="normal", grace=0), threading.Event()
    job = broker.job(work, name="work", queue="q", retry=RetryPolicy(3, base=0), timeout=0.1)
    broker.on("stuck_slot", lambda _: is_stuck.set())
    broker.start()
    job.using(ordering_key="k").enqueue()
    is_stuck.wait()
    if ending == "stop":
        broker.stop()
    elif ending == "thread":
        threading.Thread(target=threading.main_thread().join, daemon=False).start()


if __name__ == "__main__":
    path, method, ending = sys.argv[1:]
    process = multiprocessing.get_context(method).Process(target=child, args=[path, ending])
    process.start()
    process.join()
    sys.exit(process.exitcode)
