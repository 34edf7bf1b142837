"""Run the relay of a broker's outbox, and inspect its results."""

HOUR_MS = 3_600_000


def bodies(queue):
    return [each.body for each in queue.peek(10_000)]


def outbox_of(broker):
    return broker.transactions.outboxes._outboxes["default"]


def relay(broker):
    broker.transactions.outboxes.relay_now()


def release(broker, age_ms=HOUR_MS):
    outbox_of(broker).transfer(lambda transfer: transfer.release_keys(age_ms))


def stored_keys(broker):
    query = "SELECT count(*) FROM outbox_key"
    return broker.backend.store.query(lambda db: db.execute(query).fetchone()[0])


def report(broker):
    return next(iter(broker.backend.admin.outbox_reports()), None)
