"""A client's estimate of the host's time."""

import pytest

from embedq import Broker
from embedq.clock import SystemClock
from embedq.ipc.client.engine import RemoteEngine


@pytest.mark.parametrize(("ahead_s", "expected_s"), [(0, 0), (3600, -3600), (-3600, 3540)])
def test_slow_handshake_is_not_taken_for_a_clock_difference(
    path, monkeypatch, ahead_s, expected_s
):
    """The response takes 60 s, so only a larger difference between the clocks is detectable."""

    class Clock(SystemClock):
        ahead = ahead_s

        def time(self):
            return SystemClock.time() + self.ahead

    clock, on_welcome = Clock(), RemoteEngine._on_welcome

    def receive_late(engine, welcome):
        clock.ahead += 60
        on_welcome(engine, welcome)

    monkeypatch.setattr(RemoteEngine, "_on_welcome", receive_late)
    with Broker(path) as host:
        host.wait_until_served()
        with Broker(path, role="client", clock=clock) as client:
            offset_s = client.backend.now_ms() / 1000 - clock.time()
    assert offset_s == pytest.approx(expected_s, abs=25)
