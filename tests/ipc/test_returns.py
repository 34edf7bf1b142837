"""What a claim brings whose caller has left goes back, as often as it takes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from embedq.ipc import protocol
from embedq.ipc.client.engine import PendingReleases
from embedq.ipc.client.handles import HeldLeases
from embedq.ipc.protocol import SettleAndClaim
from embedq.storage.rows import Stored
from tests.ipc.scripted import Scene, ScriptedHost, scene, until

MESSAGE = Stored(7, 1, 0, 0, 0, 0, None, None, None, None, None, b"body")
LEASE = protocol.WireLease(5, 1, -1, 30_000, 0, suspect=False, message=MESSAGE)
BACK = [protocol.WireDisposition(2, 7, 5, 3)]


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Scene]:
    with scene(tmp_path) as made:
        yield made


def left(stage: Scene) -> tuple[ScriptedHost, PendingReleases]:
    """Abandon a claim, then let the host respond with a lease."""
    host, link = stage.host(), stage.link()
    host.welcome()
    until(lambda: link.welcome is not None)
    returns = PendingReleases(link, HeldLeases())
    asked = link.send(lambda n, seen: SettleAndClaim(n, [], 2, 1, None, seen=seen), lambda _: None)
    assert host.get(SettleAndClaim).group == 2
    returns.abandon([asked], ())
    assert host.get(protocol.Cancel).n == asked.n
    host.say(protocol.SettleAndClaimResult(asked.n, [LEASE], []))
    return host, returns


def test_release_is_retried_after_a_retryable_error(stage: Scene) -> None:
    host, returns = left(stage)
    for code in ("store_busy", "store_full"):
        back = host.get(SettleAndClaim)
        assert (back.endings, back.most) == (BACK, 0)
        host.say(protocol.ErrorResponse(back.n, code, "not now", None, {}))
        until(lambda: returns.has_failed)
        returns.retry()
    back = host.get(SettleAndClaim)
    assert back.endings == BACK
    host.say(protocol.SettleAndClaimResult(back.n, [], []))
    assert not returns.has_failed


def test_release_is_not_retried_after_a_permanent_error(stage: Scene) -> None:
    host, returns = left(stage)
    back = host.get(SettleAndClaim)
    host.say(protocol.ErrorResponse(back.n, "store_failed", "never", None, {}))
    asked = stage.links[0].send(lambda n, _: protocol.Bye(n), lambda _: None)
    host.say(protocol.Ok(asked.n))
    until(lambda: asked.response is not None)
    assert not returns.has_failed
