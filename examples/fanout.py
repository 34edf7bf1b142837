"""Fan-out: each consumer group receives every message, at its own pace."""

from embedq import Broker

broker = Broker(":memory:")
orders = broker.queue("orders", str)


def consume(group: str, count: int = 10) -> None:
    """Receive and acknowledge up to `count` messages for one group."""
    deliveries = orders.get_many(count, group=group)
    print(group, "got", [delivery.body for delivery in deliveries])
    orders.settle(deliveries)


orders.put_many(["teapot", "kettle", "cup"])

# A group that starts at the end receives only the messages that are put later.
orders.group("shipping", start="beginning")
audit = orders.group("audit", start="beginning")
orders.group("visits", start="end")

# A message is deleted after every group that needs it has acknowledged it.
consume("shipping")
print(f"stored: {orders.stats().stored}, waiting for audit: {audit.stats().waiting}")
consume("audit", 2)
print(f"stored: {orders.stats().stored}, waiting for audit: {audit.stats().waiting}")

orders.put("spoon")
for name in ("shipping", "audit", "visits"):
    consume(name)
print(f"stored: {orders.stats().stored}")
