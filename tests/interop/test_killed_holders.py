"""A kill costs each message that a network client holds one attempt, but no crash."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from embedq import Broker
from embedq.envelope.lifecycle import Outcome
from tests.interop.host import hosting
from tests.interop.phpmq_client import PhpmqClient
from tests.interop.sspq_client import Whole
from tests.ipc.tcp import free_port, make_keys

pytestmark = pytest.mark.slow

URLS = ("sspq://127.0.0.1:0?queue=counted", "phpmq://127.0.0.1:0")
#: Higher than the default max_crashes of 3.
MAX_ATTEMPTS = 4
BODIES = [b"first", b"second"]


def hold_and_kill(path: Path | str, meanwhile: Callable[[], object] = lambda: None) -> None:
    """Hold two messages per protocol, then kill the listening process."""
    with hosting(path, *URLS) as host:
        sspq, phpmq = host.addresses
        receivers = [Whole(sspq), Whole(sspq)]
        assert [each.receive() for each in receivers] == BODIES
        window = PhpmqClient(phpmq)
        window.consume(b"endless", 2)
        assert [window.receive().content for _ in BODIES] == BODIES
        meanwhile()
        host.kill()
        for receiver in receivers:
            receiver.close()
        window.close()


def test_host_kill_costs_an_attempt_but_no_crash(
    tmp_path: Path,
) -> None:
    path = tmp_path / "q.db"
    with Broker(path) as broker:
        for body in BODIES:
            broker.queue("counted").put(body, max_attempts=MAX_ATTEMPTS)
            broker.queue("endless", max_attempts=None).put(body)
    for _ in range(MAX_ATTEMPTS):
        hold_and_kill(path)
    events: list[str] = []
    with Broker(path) as broker:
        broker.on("*", lambda event: events.append(event.name))
        held = broker.queue("endless").get_many(2)
        assert [each.attempt for each in held] == [MAX_ATTEMPTS + 1] * 2
        queue = broker.queue("counted")
        assert queue.get_many(2) == []
        shown = [queue.dead.show(letter.id) for letter in queue.dead.list()]
    assert [(each.body, each.reason) for each in shown] == [
        (body, "max_attempts") for body in BODIES
    ]
    ends = {(each.outcome, each.error and each.error.type) for each in shown[0].attempts}
    assert len(shown[0].attempts) == MAX_ATTEMPTS
    assert ends == {(Outcome.TIMED_OUT, "HostDied")}
    assert not {"suspect", "crashed_delivery"} & set(events)


@pytest.mark.parametrize("takes_over", [True, False])
def test_listener_process_kill_is_not_a_crash(tmp_path: Path, *, takes_over: bool) -> None:
    path = tmp_path / "q.db"
    with hosting(path) as first:
        with Broker(path, role="client") as broker:
            for body in BODIES:
                broker.queue("counted").put(body, max_attempts=MAX_ATTEMPTS)
                broker.queue("endless", max_attempts=None).put(body)

        def stop_host() -> None:
            first.kill()
            if takes_over:
                with Broker(path, role="client") as broker:  # The listening process is the host.
                    assert broker.queue("endless").stats().length == len(BODIES)

        hold_and_kill(path, stop_host)
    events: list[str] = []
    with Broker(path) as broker:
        broker.on("*", lambda event: events.append(event.name))
        for name in ("counted", "endless"):
            got = [broker.queue(name).get(60) for _ in BODIES]
            assert sorted(each.body for each in got) == sorted(BODIES)
            assert {each.attempt for each in got} == {2}
    assert not {"suspect", "crashed_delivery"} & set(events)


def test_remote_listener_process_kill_is_not_a_crash(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, endpoint = make_keys(tmp_path / "keys", "ada"), f"tcp://127.0.0.1:{free_port()}"
    monkeypatch.setenv("EMBEDQ_KEYS", str(folder))
    events: list[str] = []
    with Broker(tmp_path / "q.db", endpoint=endpoint) as broker:
        broker.wait_until_served()
        broker.on("*", lambda event: events.append(event.name))
        for body in BODIES:
            broker.queue("counted").put(body, max_attempts=MAX_ATTEMPTS)
            broker.queue("endless", max_attempts=None).put(body)
        hold_and_kill(endpoint)
        for name in ("counted", "endless"):
            got = [broker.queue(name).get(60) for _ in BODIES]
            assert sorted(each.body for each in got) == sorted(BODIES)
            assert {each.attempt for each in got} == {2}
    assert "client_lost" in events
    assert not {"suspect", "crashed_delivery"} & set(events)
