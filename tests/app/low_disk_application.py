"""Jobs and consumers that put, for a pool of each kind. Worker processes import this module."""

import os
from pathlib import Path

from embedq import Broker, RetryPolicy, StoreFull, gather, step
from embedq.broker import dispositions

broker = Broker(os.environ["LOW_DISK_DATABASE"])
POOL = os.environ["LOW_DISK_POOL"]
#: Each call that was refused appends a line.
REFUSALS = Path(os.environ["LOW_DISK_REFUSALS"])
ONCE = RetryPolicy(max_attempts=1)
OPTIONS = {"retry": ONCE, **({"pool": "process"} if POOL == "process" else {})}
if os.environ.get("LOW_DISK_QUICK"):
    dispositions.STORE_RETRY_S = 0.05

plain = broker.queue("plain", int)
bounded = broker.queue("bounded", int, max_length=100)


@broker.job(name="child", **OPTIONS)
def child(number: int) -> int:
    return number + 1


@broker.job(name="elsewhere", queue="elsewhere")
def elsewhere() -> None: ...


def put_everything() -> int:
    plain.put(1)
    plain.put_many([2, 3])
    plain.put(4, priority=1)
    bounded.put(5)
    broker.jobs.enqueue_many([child.call(1), elsewhere.call()])
    return 0


async def aput_everything() -> int:
    await plain.aput(1)
    await plain.aput_many([2, 3])
    await plain.aput(4, priority=1)
    await bounded.aput(5)
    await broker.jobs.aenqueue_many([child.call(1), elsewhere.call()])
    return 0


def put_one(label: str) -> None:
    try:
        plain.put(0)
    except StoreFull as error:
        with REFUSALS.open("a") as file:
            file.write(f"{label}\n")
        raise RuntimeError("cannot forward the call") from error


def forward(label: str) -> None:
    put_one(label)


async def aforward(label: str) -> None:
    put_one(label)


def in_step(label: str) -> None:
    step.using(retry=ONCE)("put", put_one, label)


def parent() -> int:
    return sum(gather("children", [child.call(1), child.call(2)]))


is_async = POOL == "async"
produce = broker.job(aput_everything if is_async else put_everything, name="produce", **OPTIONS)
repeatable = broker.job(aforward if is_async else forward, name="repeatable", **OPTIONS)
stepwise = broker.job(in_step, name="stepwise", **OPTIONS)
workflow = broker.job(parent, name="workflow", **OPTIONS)


@broker.job(name="transfer", at_most_once=True, **{**OPTIONS, "retry": None})
def transfer(label: str) -> None:
    put_one(label)
