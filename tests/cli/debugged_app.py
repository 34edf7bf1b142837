"""An application whose handlers stay in pdb for longer than their timeout.

The test appends the registration of a consumer.
"""

import asyncio
import io
import pdb  # noqa: T100
import time
from pathlib import Path

from embedq import Broker, Delivery, RetryPolicy

TIMEOUT_S = 0.5
broker = Broker("q.db", role="host")
orders = broker.queue("orders", str, retry=RetryPolicy(2, base=0))


class Keyboard(io.StringIO):
    def readline(self):
        time.sleep(2 * TIMEOUT_S)
        return "continue\n"


def record(*words: object) -> None:
    with Path("records.txt").open("a") as file:
        print(*words, file=file)


def debug() -> None:
    pdb.Pdb(stdin=Keyboard(), stdout=io.StringIO(), nosigint=True, readrc=False).set_trace()


def ship(order: str, delivery: Delivery) -> None:
    record(order, delivery.attempt)
    if order == "hang":
        delivery.cancelled.wait()
    else:
        debug()
        record("continued", delivery.cancelled.reason)


async def aship(order: str, delivery: Delivery) -> None:
    record(order, delivery.attempt)
    if order == "hang":
        await asyncio.Event().wait()
    else:
        debug()
        await asyncio.sleep(0.001)  # An overdue timer fires here.
        record("continued", delivery.cancelled.reason)
