"""An application with a process pool, whose dashboard an operator uses in a browser."""

import os
from pathlib import Path

from starlette.applications import Starlette
from starlette.routing import Mount

import embedq.web
from embedq import Broker, RetryPolicy

broker = Broker()


@broker.job(name="charge", pool="process", retry=RetryPolicy(max_attempts=1))
def charge(order: int) -> int:
    if not Path("bank-is-open").exists():
        raise ConnectionError("the bank is closed")
    return order


@broker.job(name="approve", queue="charge", pool="process")
def approve() -> list[int]:
    return [embedq.wait_for("amount", int), os.getpid()]


dashboard = embedq.web.app(broker, token=os.environ["EMBEDQ_WEB_TOKEN"])
app = Starlette(routes=[Mount("/queues", dashboard)], lifespan=broker.lifespan)
