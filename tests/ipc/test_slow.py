"""Backpressure on clients that do not read their responses."""

from __future__ import annotations

import pytest

from embedq.ipc import protocol
from embedq.ipc.host import session
from tests.ipc.conftest import Served
from tests.ipc.peer import eventually

BODY = bytes(1 << 20)

pytestmark = pytest.mark.usefixtures("without_heartbeats")


def test_claims_pause_under_backpressure(served: Served) -> None:
    good, slow = served.peer(), served.peer(rcvhwm=1)
    count = 100  # more than the socket buffers hold
    for _ in range(count // 10):
        good.put(served.q, *[BODY] * 10)
    for _ in range(count):
        slow.send(protocol.SettleAndClaim(slow.n(), [], served.g, 1, 0))
    waits = served.server._sessions.by_token[slow.token]
    eventually(lambda: waits.is_backpressured, 20)
    eventually(lambda: len(served.group.leases) == len(waits.leases), 20)
    assert 0 < len(waits.leases) < count // 2
    # Undelivered messages are available to other clients.
    assert len(good.exchange(group=served.g, most=1, wait_ms=20_000).leases) == 1
    # Once the client reads again, every request completes and no message is lost.
    answers = [slow.answer_to(n) for n in range(1, count + 1)]
    got = sum(
        len(each.leases) for each in answers if isinstance(each, protocol.SettleAndClaimResult)
    )
    left = 0
    while got + left < count - 1:
        left += len(good.exchange(group=served.g, most=4, wait_ms=20_000).leases)
    assert got >= 10
    assert got + left == count - 1


def test_claim_respects_the_batch_size_limit(served: Served) -> None:
    peer = served.peer()
    most = served.desk.limits.batch_bytes
    body = bytes(10 << 20)
    for _ in range(10):
        peer.put(served.q, body)
    answer = peer.exchange(group=served.g, most=10)
    assert 1 <= len(answer.leases) <= most // len(body)
    eventually(lambda: len(served.group.leases) == len(answer.leases))
    assert served.group.queue.has_large_bodies
    again = peer.exchange(group=served.g, most=10)
    assert [lease.attempt for lease in again.leases] == [1] * len(again.leases)


def test_client_is_dropped_above_the_unsent_limit(served: Served) -> None:
    assert session.BACKPRESSURE_BYTES < session.MAX_UNSENT_BYTES
    good, slow = served.peer(), served.peer(rcvhwm=1)
    served.server.max_unsent_bytes = 4 << 20
    for _ in range(6):
        good.put(served.q, *[BODY] * 10)
    for _ in range(60):
        slow.send(protocol.SettleAndClaim(slow.n(), [], served.g, 1, 0))
    eventually(lambda: served.server.stats.sessions == 1, 20)
    assert good.exchange(group=served.g, most=1, wait_ms=20_000).leases
