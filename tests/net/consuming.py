"""Consume the messages that a listener has stored."""

from __future__ import annotations

from tests.conformance.transport_suite import TIMEOUT_S


def consume(queue, count):
    bodies = []
    for _ in range(count):
        with queue.get(timeout=TIMEOUT_S) as delivery:
            bodies.append(delivery.body)
    return bodies
