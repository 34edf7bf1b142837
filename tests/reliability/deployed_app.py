"""The application of the rolling deployment. APP_VERSION stands for the version of its code.

`embedq run` starts a worker. As a script, it is a web process that enqueues until SIGTERM.
Each line of the file `journal` has a process id, an event, the tag of a job and a detail.
"""

import os
import signal
import threading
import time
from itertools import count

import embedq

VERSION = os.environ["APP_VERSION"]

broker = embedq.Broker()
journal = os.open("journal", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def record(event, tag, detail):
    os.write(journal, f"{os.getpid()} {event} {tag} {detail}\n".encode())


@broker.job(name="short", concurrency=4)
def short(tag: str) -> None:
    record("ran", tag, embedq.current_job().attempt)


@broker.job(name="long", concurrency=4)
def long(tag: str) -> None:
    embedq.step("charge", record, "ran", tag, embedq.current_job().attempt)
    time.sleep(0.2)  # simulated work, so that jobs run during each change of host


def produce():
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    for number in count():
        tag = f"{os.getpid()}-{number}"
        long.enqueue(tag)
        record("confirmed", tag, VERSION)
        tags = [f"{tag}-{each}" for each in range(20)]
        broker.jobs.enqueue_many([short.call(each) for each in tags])
        for each in tags:
            record("confirmed", each, VERSION)
        if stopping.wait(0.2):
            broker.stop()
            return


if __name__ == "__main__":
    produce()
