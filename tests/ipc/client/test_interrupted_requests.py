"""A request that is in flight but neither queued nor held would never get a response."""

from functools import partial

import pytest

from embedq.ipc import protocol
from embedq.ipc.client import held_calls
from embedq.ipc.client.pending_request import PendingRequest
from embedq.ipc.client.request_table import RequestTable
from tests.reliability.interrupt_injection import interruptions


def new_claim(table):
    n = table.next_number()
    frame = protocol.SettleAndClaim(n, [], 1, 1, 60_000)
    return PendingRequest(n, frame, lambda _: None, idempotent=True)


@pytest.mark.parametrize("earlier", [0, 2, 5])
def test_interrupted_request_is_queued_held_or_forgotten(monkeypatch, earlier):
    monkeypatch.setattr(held_calls, "BATCH_CALLS", 2)
    for interruption in interruptions():
        table = RequestTable()
        for _ in range(earlier):
            table.add(new_claim(table))
        pending = new_claim(table)
        if not interruption.during(partial(table.add, pending)):
            break
        will_be_sent = pending.frame in table.outbox or pending.n in table.held
        assert will_be_sent == (table.get(pending.n) is pending), interruption.where
