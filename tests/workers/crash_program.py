"""A host that crashes on bodies starting with "k" and exits once its queue is empty.

Arguments: database, log file, consumer kind, crash method, concurrency.
"""

import asyncio
import ctypes
import os
import signal
import sys
import threading
from collections.abc import Callable

from embedq.broker.host import open_engine
from embedq.policy import QueuePolicy
from embedq.workers.calling.batches import Batch
from embedq.workers.consumer.spec_factory import make_spec
from embedq.workers.manager import ConsumerManager

PATH, LOG, KIND, HOW, SLOTS = sys.argv[1:6]
log = os.open(LOG, os.O_WRONLY | os.O_CREAT | os.O_APPEND)


def kill() -> None:
    if HOW == "segfault":
        ctypes.c_int.from_address(8).value  # noqa: B018
    elif HOW == "exit":
        os._exit(7)
    else:
        os.kill(os.getpid(), getattr(signal, HOW))


def work(body: str) -> None:
    os.write(log, f"start {body}\n".encode())
    if body.startswith("k"):
        threading.Event().wait(0.02)  # Let other handlers start.
        kill()
    threading.Event().wait(0.05)


def done(body: str) -> None:
    os.write(log, f"done {body}\n".encode())


def handle(body: str) -> None:
    work(body)
    done(body)


async def ahandle(body: str) -> None:
    os.write(log, f"start {body}\n".encode())
    await asyncio.to_thread(threading.Event().wait, 0.02)
    if body.startswith("k"):
        kill()
    await asyncio.to_thread(threading.Event().wait, 0.05)
    done(body)


def load(batch: Batch[str]) -> None:
    for body in batch:
        os.write(log, f"start {body}\n".encode())
    for body in batch:
        if body.startswith("k"):
            kill()
    for body in batch:
        done(body)


handlers: dict[str, Callable[..., object]] = {"thread": handle, "async": ahandle, "batch": load}
with open_engine(PATH) as engine:
    policy = QueuePolicy(
        max_attempts=int(os.environ["MAX_ATTEMPTS"]), max_crashes=int(os.environ["CRASHES"])
    )
    queue = engine.queue("orders", policy)
    spec = make_spec(
        handlers[KIND],
        queue="orders",
        concurrency=1 if KIND == "batch" else int(SLOTS),
        batch=int(SLOTS) if KIND == "batch" else None,
    )
    manager = ConsumerManager(engine, [spec])
    manager.start()
    (group,) = queue.groups
    timer = threading.Event()
    while group.waiting or group.leases:
        timer.wait(0.01)
    manager.drain(10)
