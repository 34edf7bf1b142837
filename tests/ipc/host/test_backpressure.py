"""Backpressure on clients that do not read their responses."""

from __future__ import annotations

import pytest

from embedq.ipc import protocol
from embedq.ipc.host import session
from tests.ipc.conftest import Host
from tests.ipc.peer import eventually

BODY = bytes(256 << 10)


@pytest.fixture(autouse=True)
def low_threshold(without_heartbeats, monkeypatch):
    monkeypatch.setattr(session, "BACKPRESSURE_BYTES", 8 * len(BODY))


@pytest.mark.slow
def test_claims_pause_under_backpressure(host: Host) -> None:
    good, slow = host.peer(), host.peer(rcvhwm=1)
    count = 100  # more than the socket buffers hold
    for _ in range(count // 10):
        good.put(host.queue_id, *[BODY] * 10)
    for _ in range(count):
        slow.send(protocol.SettleAndClaim(slow.n(), [], host.group_id, 1, 0))
    slow_session = host.server._sessions.by_token[slow.token]
    eventually(lambda: slow_session.is_backpressured, 20)
    eventually(lambda: len(host.group.leases) == len(slow_session.leases), 20)
    # libzmq buffers about 20 messages of up to 3 responses each, and the outbox holds 9 more.
    assert 0 < len(slow_session.leases) < count * 4 // 5
    # Undelivered messages are available to other clients.
    assert len(good.settle_and_claim(group=host.group_id, most=1, wait_ms=20_000).leases) == 1
    # Once the client reads again, every request completes and no message is lost.
    responses = [slow.response_to(n) for n in range(1, count + 1)]
    got = sum(
        len(each.leases) for each in responses if isinstance(each, protocol.SettleAndClaimResult)
    )
    left = 0
    while got + left < count - 1:
        left += len(good.settle_and_claim(group=host.group_id, most=4, wait_ms=20_000).leases)
    assert got >= 10
    assert got + left == count - 1


@pytest.mark.slow
def test_claim_respects_the_batch_size_limit(host: Host) -> None:
    peer = host.peer()
    limit = host.engine.limits.batch_bytes
    body = bytes(10 << 20)
    for _ in range(10):
        peer.put(host.queue_id, body)
    response = peer.settle_and_claim(group=host.group_id, most=10)
    assert 1 <= len(response.leases) <= limit // len(body)
    eventually(lambda: len(host.group.leases) == len(response.leases))
    assert host.group.queue.has_large_bodies
    again = peer.settle_and_claim(group=host.group_id, most=10)
    assert [lease.attempt for lease in again.leases] == [1] * len(again.leases)


@pytest.mark.slow
def test_client_is_dropped_above_the_unsent_limit(host: Host) -> None:
    good, slow = host.peer(), host.peer(rcvhwm=1)
    host.server.max_unsent_bytes = 4 * len(BODY)
    for _ in range(6):
        good.put(host.queue_id, *[BODY] * 10)
    for _ in range(60):
        slow.send(protocol.SettleAndClaim(slow.n(), [], host.group_id, 1, 0))
    eventually(lambda: host.server.stats.sessions == 1, 20)
    assert good.settle_and_claim(group=host.group_id, most=1, wait_ms=20_000).leases
