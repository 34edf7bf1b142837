"""Run jobs and workflows through an outage, archive their history as Parquet, and write a report.

Each run writes to a new temporary directory.
"""

import logging
import random
import tempfile
import time
from pathlib import Path

from embedq import Broker, RetryPolicy, current_job, step, wait_for
from embedq.spark import session
from embedq.spark.pipelines import archive, report

ORDERS = 120
OUTAGE = range(50, 75)  # the orders that arrive while the payment gateway is down
REFUNDS = 3
RETRY = RetryPolicy(max_attempts=3, base="100ms")

logging.getLogger("embedq").setLevel(logging.CRITICAL)  # the report lists the failures
home = Path(tempfile.mkdtemp(prefix="embedq-demo-"))
broker = Broker(home / "shop.db")


def work(seconds: float) -> None:
    """Simulate a call to another service, which takes `seconds` on average."""
    time.sleep(random.expovariate(1 / seconds))


def charge(order: int) -> None:
    """Charge the card. Some charges succeed only when retried, and a few never do."""
    work(0.06)
    if order % 40 == 0:
        raise ValueError(f"the card for order {order} was declined")
    if order in OUTAGE and current_job().attempt == 1:
        raise ConnectionError("the payment gateway did not respond")


# retain= keeps the history of each attempt and step for Spark to read.
@broker.job(name="fulfil", queue="orders", concurrency=4, retry=RETRY, retain="1d")
def fulfil(order: int) -> None:
    """Process an order. A retry skips the steps that have finished."""
    step("reserve", work, 0.01)
    step("charge", charge, order)
    send_receipt.enqueue(order)


@broker.job(name="send_receipt", queue="mail", retry=RETRY, retain="1d")
def send_receipt(order: int) -> None:
    """Send an email. Some first attempts time out."""
    work(0.02)
    if order % 15 == 0 and current_job().attempt == 1:
        raise TimeoutError("the mail server timed out")


@broker.job(name="refund", queue="refunds", retain="1d")
def refund() -> None:
    """Pay a refund once it is approved. The job occupies no worker while it waits."""
    if wait_for("approved", bool, timeout="3d"):
        step("pay", work, 0.02)


with broker:
    refunds = [refund.enqueue() for _ in range(REFUNDS)]
    broker.join()  # returns when the refunds are suspended
    waiting = sum(handle.status().state == "suspended" for handle in refunds)
    print(f"{waiting} refund workflows are waiting for approval")

    print(f"running {ORDERS} orders, {len(OUTAGE)} of them during a payment outage", flush=True)
    for number in range(1, ORDERS + 1):
        fulfil.enqueue(number)
        time.sleep(0.05)
    for handle in refunds:
        handle.signal("approved", True)
    broker.join()

    print("starting Spark", flush=True)
    spark = session("report")
    queues = {"path": str(home / "shop.db"), "subscribe": "orders,mail,refunds"}
    history = archive(spark, queues, home / "archive")
    dead = archive(spark, queues, home / "archive", include="dead")
    print(f"archived {history.rows} attempts and {dead.rows} dead letters in {home / 'archive'}")

done = report(spark, home / "archive", home / "report")
print(f"report: {done.deliveries} deliveries, {done.letters} dead letters")
print(f"open {done.page}")
