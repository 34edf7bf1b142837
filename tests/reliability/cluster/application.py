"""The application that runs on every machine. EMBEDQ_PATH is its only setting.

It appends its calls to the file `journal`, and produces jobs until the file `finish` exists.
"""

import json
import logging
import os
import signal
import socket
import threading
import time
from itertools import count

import embedq

PUT_INTERVAL_S = 0.25
PUTS_PER_WORKFLOW = 12

broker = embedq.Broker()
stopping = threading.Event()


def record(event, kind, tag, job_id=""):
    line = json.dumps([time.monotonic(), socket.gethostname(), event, kind, tag, job_id])
    with open("journal", "ab", buffering=0) as journal:  # noqa: PTH123
        journal.write(f"{line}\n".encode())


def work(kind, tag):
    time.sleep(0.05)  # so that faults interrupt running jobs
    record("ran", kind, tag, embedq.current_job().id)
    return tag


@broker.job(name="thread", concurrency=2)
def in_thread(tag):
    return work("thread", tag)


@broker.job(name="process", pool="process", concurrency=1)
def in_process(tag):
    return work("process", tag)


@broker.job(name="workflow")
def workflow(tag):
    calls = [in_thread.call(f"{tag}/a"), in_process.call(f"{tag}/b")]
    results = embedq.gather("children", calls)
    embedq.sleep("rest", "500ms")
    return work("workflow", tag if results == [f"{tag}/a", f"{tag}/b"] else repr(results))


@broker.schedule(every="1s", catch_up="all")
@broker.job(name="tick")
def tick():
    work("tick", str(round(embedq.current_job().scheduled_at.timestamp())))


def produce():
    for number in count(1):
        if os.path.exists("finish"):  # noqa: PTH110
            record("finished", "", "")
            return
        job = (in_thread, in_process)[number % 2] if number % PUTS_PER_WORKFLOW else workflow
        tag = f"{os.getpid()}-{number}"
        record("putting", job.name, tag)
        try:
            record("confirmed", job.name, tag, job.enqueue(tag).id)
        except embedq.StoreClosed:
            return
        except embedq.EmbedqError as error:
            record("retryable" if error.retryable else "failed", job.name, tag, repr(error))
        if stopping.wait(PUT_INTERVAL_S):
            return


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(levelname)s %(message)s")
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    threading.Thread(target=produce, daemon=True).start()
    broker.run()
