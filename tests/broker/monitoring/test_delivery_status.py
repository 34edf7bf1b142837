"""The attempts and last error that `peek` shows."""

from embedq.broker.monitoring.delivery_status import DeliveryStatus
from embedq.message import ErrorInfo


def test_status_follows_the_deliveries_of_each_group(engine, queue, group, clock):
    audit, _ = engine.group(queue, "audit"), engine.group(queue, "unused")
    seq, error = engine.put(queue, b"x"), ErrorInfo("ValueError", "bad")

    def status():
        return engine.admin.delivery_status("orders", [seq, seq + 1])

    assert status() == []
    engine.fail(*engine.claim(group), error, delay_s=5)
    assert status() == [
        DeliveryStatus(seq, "default", 1, "waiting", error, engine.now_ms() + 5000)
    ]
    clock.advance(5)
    leases = engine.claim(group)
    assert status() == [DeliveryStatus(seq, "default", 2, "running", error)]
    engine.ack(*leases)
    engine.reject(*engine.claim(audit))
    assert {each.group: each.state for each in status()} == {"default": "acked", "audit": "dead"}
