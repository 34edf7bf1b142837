"""Backpressure on clients that do not read their responses."""

from __future__ import annotations

import pytest

from embedq.ipc import protocol
from embedq.ipc.host import session
from embedq.limits import MIB, Limits
from tests.ipc.conftest import Host
from tests.polling import wait_until

BODY = bytes(256 << 10)


@pytest.fixture(autouse=True)
def low_threshold(without_heartbeats, monkeypatch):
    monkeypatch.setattr(session, "BACKPRESSURE_BYTES", 8 * len(BODY))


@pytest.mark.slow
def test_claims_pause_under_backpressure(host: Host, monkeypatch) -> None:
    good, slow = host.peer(), host.peer()
    good.put(host.queue_id, *[BODY] * 20)
    slow_session = host.server._sessions.by_token[slow.token]
    # Simulate a full socket, because the capacity of a real one depends on timing.
    send, full = host.server._send, {slow_session.address}
    monkeypatch.setattr(
        host.server, "_send", lambda to, data, **_: to not in full and send(to, data)
    )

    def claim() -> None:
        slow.send(protocol.SettleAndClaim(slow.n(), [], host.group_id, 1, 0))

    claim()
    wait_until(lambda: slow_session in host.server._blocked, 20)
    for _ in range(14):
        claim()
    # One response waits for the socket, and eight more exceed the outbox's threshold.
    wait_until(lambda: len(slow_session.leases) == 9 and len(slow_session.tasks) == 6, 20)
    wait_until(lambda: len(host.group.leases) == 9, 20)
    assert slow_session.is_backpressured
    # Undelivered messages are available to other clients.
    responses = [good.settle_and_claim(group=host.group_id, most=1) for _ in range(5)]
    assert len(slow_session.leases) == 9
    # Once the client reads again, every request completes and no message is lost.
    full.clear()
    responses += [slow.response_to(n) for n in range(1, 16)]
    leases = [lease for response in responses for lease in response.leases]
    assert sorted(lease.message.seq for lease in leases) == list(range(1, 21))
    assert {lease.attempt for lease in leases} == {1}


@pytest.mark.slow
@pytest.mark.parametrize("limits", [Limits(body_bytes=MIB, batch_bytes=4 * MIB)], ids=["4 MiB"])
def test_claim_respects_the_batch_size_limit(host: Host) -> None:
    peer = host.peer()
    limit = host.engine.limits.batch_bytes
    body = bytes(limit * 10 // 64)
    for _ in range(10):
        peer.put(host.queue_id, body)
    response = peer.settle_and_claim(group=host.group_id, most=10)
    assert 1 <= len(response.leases) <= limit // len(body)
    wait_until(lambda: len(host.group.leases) == len(response.leases))
    assert host.group.queue.has_large_bodies
    again = peer.settle_and_claim(group=host.group_id, most=10)
    assert [lease.attempt for lease in again.leases] == [1] * len(again.leases)


@pytest.mark.slow
def test_client_is_dropped_above_the_unsent_limit(host: Host) -> None:
    good, slow = host.peer(), host.peer(rcvhwm=1)
    host.server.max_unsent_bytes = 4 * len(BODY)
    host.engine.put_many(host.queue, [BODY] * 60)
    for _ in range(60):
        slow.send(protocol.SettleAndClaim(slow.n(), [], host.group_id, 1, 0))
    wait_until(lambda: host.server.stats.sessions == 1, 20)
    assert good.settle_and_claim(group=host.group_id, most=1, wait_ms=20_000).leases
