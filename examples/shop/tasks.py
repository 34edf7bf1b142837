"""The shop's jobs. A job runs at least once, so each one is safe to repeat."""

import logging
import os
import time

from flask import render_template
from models import DATA, Order, Product, Session, engine
from sqlalchemy import func, select

import embedq

REVIEW_ABOVE = 500  # euros
MAIL_RETRY = embedq.RetryPolicy(max_attempts=8, base="10m", cap="6h", jitter="equal")

log = logging.getLogger("shop")
queue_path = os.environ.get("EMBEDQ_PATH") or DATA / "queue.db"
broker = embedq.Broker(queue_path, grace="20s", job_logs="info")
outbox = broker.outbox(engine)


@broker.job(queue="orders", concurrency=2)
def fulfil(order: int) -> str:
    """Prepare and ship an order. The job occupies no worker while it waits."""
    needs_review = load(order).total > REVIEW_ABOVE
    log.info("order %d %s", order, "needs approval" if needs_review else "is accepted")
    if needs_review and not embedq.wait_for("approved", bool, timeout="3d"):
        embedq.step("decline", decline, order)
        return "declined"
    embedq.gather("documents", [render_invoice.call(order=order), print_label.call(order=order)])
    embedq.step("ship", ship, order)
    return "shipped"


@broker.job(queue="invoices", pool="process", concurrency=1, timeout="1m")
def render_invoice(order: int) -> str:
    """Write the invoice in a worker process, and return its path."""
    text = render_template("invoice.txt", order=load(order))
    time.sleep(0.2)  # a real shop would convert the text to PDF here
    return save(f"invoices/{order}.txt", text)


@broker.job(queue="orders")
def print_label(order: int) -> str:
    """Write the shipping label, and return its path."""
    return save(f"labels/{order}.txt", f"Order {order} for {load(order).email}\n")


@broker.job(queue="mail", retry=MAIL_RETRY)
def send_confirmation(order: int, to: str) -> None:
    """Tell the customer that the order was received."""
    send_mail(f"order-{order}", to, f"Thank you for order {order}.")


@broker.on_failure
@broker.job(queue="orders")
def notify_staff(job: embedq.JobStatus) -> str:
    """Leave a note for the staff about a job that has no attempts left, and return its path."""
    return save(f"failures/{job.id}.txt", f"{job.name} {job.kwargs} failed: {job.reason}\n")


@broker.schedule("0 3 * * *", name="nightly-report")
@broker.job(queue="mail", retry=embedq.RetryPolicy(max_attempts=1))
def send_sales_report() -> int:
    """Send the revenue of all shipped orders to the owner, and return it."""
    with Session() as session:
        revenue = session.scalar(select(func.sum(Order.total)).filter_by(status="shipped")) or 0
    send_mail("sales-report", "owner@example.org", f"Revenue to date: {revenue} EUR")
    return revenue


def load(number: int) -> Order:
    """Read an order."""
    with Session() as session:
        return session.get_one(Order, number)


def ship(number: int) -> None:
    """Mark an order as shipped."""
    with Session.begin() as session:
        session.get_one(Order, number).status = "shipped"


def decline(number: int) -> None:
    """Mark an order as declined and restock its product."""
    with Session.begin() as session:
        order = session.get_one(Order, number, with_for_update=True)
        if order.status == "placed":  # a repeated step must not restock again
            order.status = "declined"
            order.product.stock = Product.stock + order.quantity


def send_mail(message_id: str, to: str, text: str) -> None:
    """Simulate a mail service, which is down while the file `mail-outage` exists."""
    log.info("sending %s", message_id)
    if (DATA / "mail-outage").exists():
        raise ConnectionError("the mail server is unavailable")
    save(f"mail/{message_id}.txt", f"To: {to}\n\n{text}\n")


def save(name: str, text: str) -> str:
    """Create or replace a file in the data directory, and return its name."""
    path = DATA / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
    return name
