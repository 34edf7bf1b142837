"""Group lookup, group removal and shared state, as transports use them."""

from __future__ import annotations

import threading

import pytest

from embedq.errors import GroupNotFound, NotAllowed, QueueNotFound
from embedq.net import Connection, Identity, Session, Site
from tests.conformance.transport_suite import TIMEOUT_S, dial
from tests.net.lines import LinesTransport


class ProbeSession(Session):
    def __init__(self, connection: Connection) -> None:
        self.connection = connection

    def received(self, data: bytes) -> None:
        """Ignore input. The tests use the connection directly."""


class ProbeTransport:
    """A transport that exposes its connections to the tests."""

    name = "asking"
    default_port = 7778
    has_login = False

    def __init__(self) -> None:
        self.sessions: list[ProbeSession] = []
        self.connected = threading.Event()

    def open(self, _site: Site):
        def make(connection: Connection) -> Session:
            self.sessions.append(ProbeSession(connection))
            self.connected.set()
            return self.sessions[-1]

        return make

    def run(self, call) -> object:
        """Run `call(connection, then)` on the loop and return the value passed to `then`."""
        connection = self.sessions[0].connection
        answers: list[object] = []
        done = threading.Event()

        def then(answer: object) -> None:
            answers.append(answer)
            done.set()

        connection.site.network.post(lambda: call(connection, then))
        assert done.wait(TIMEOUT_S)
        return answers[0]


@pytest.fixture
def probe(broker):
    transport = ProbeTransport()
    listener = broker.listen("asking://127.0.0.1:0", transport=transport)
    with dial(listener):
        assert transport.connected.wait(TIMEOUT_S)
        yield transport


def test_find_does_not_create_a_group(broker, probe):
    queue = broker.queue("q")
    queue.put(b"x")

    def find(group: str, of: str = "q") -> object:
        return probe.run(lambda client, then: client.broker.find(of, group, then))

    assert isinstance(find("g"), GroupNotFound)
    assert isinstance(find("g", "other"), QueueNotFound)
    assert [each.name for each in queue.groups] == []
    queue.group("g", start="auto")
    assert find("g") is None
    assert find("g") is None
    assert [each.name for each in queue.groups] == ["g"]


def test_removed_group_can_be_recreated_immediately(broker, probe):
    queue = broker.queue("q")
    queue.group("keeper", start="auto")
    for _ in range(3):
        queue.group("g", start="end")
        assert probe.run(lambda client, then: client.broker.find("q", "g", then)) is None
        queue.put(b"x")
        taken = probe.run(lambda client, then: client.broker.take("q", 9, then, group="g"))
        assert isinstance(taken, list)
        assert [each.body for each in taken] == [b"x"]
        removed = probe.run(lambda client, then: client.broker.remove_group("q", "g", then))
        assert removed is None
        found = probe.run(lambda client, then: client.broker.find("q", "g", then))
        assert isinstance(found, GroupNotFound)


def test_deleted_queue_can_be_recreated(broker, probe):
    queue, deleted = broker.queue("q"), threading.Semaphore(0)
    broker.on("queue_deleted", lambda _: deleted.release())
    for _ in range(2):
        queue.put(b"x")
        taken = probe.run(lambda client, then: client.broker.take("q", 9, then))
        assert [each.body for each in taken] == [b"x"]
        queue.delete()
        assert deleted.acquire(timeout=20)


def test_removing_a_group_fails_its_subscriptions(broker, probe):
    queue = broker.queue("q")
    queue.group("g", start="auto")
    queue.put(b"x")

    def subscribe(client, then) -> None:
        # A delivery proves that the subscription exists. An earlier removal could precede it.
        client.broker.subscribe(
            "q", lambda _: client.broker.remove_group("q", "g"), group="g", failed=then
        )

    assert isinstance(probe.run(subscribe), GroupNotFound)


def test_find_and_remove_require_rights(broker, probe):
    broker.queue("q").group("g", start="auto")

    def find(client, then) -> None:
        client.identity = Identity("put only", frozenset({"put"}))
        client.broker.find("q", "g", then)

    def remove(client, then) -> None:
        client.broker.remove_group("q", "g", then)

    assert isinstance(probe.run(find), NotAllowed)
    assert isinstance(probe.run(remove), NotAllowed)
    assert [each.name for each in broker.queue("q").groups] == ["g"]


def test_listeners_of_a_protocol_share_state(broker):
    results: list[object] = []
    seen: list[object] = []

    def make() -> object:
        results.append(object())
        return results[-1]

    class Sharing(LinesTransport):
        def open(self, site):
            seen.append(site.share(make))
            return super().open(site)

    for _ in range(2):
        broker.listen("lines://127.0.0.1:0", transport=Sharing())
    assert len(results) == 1
    assert seen == results * 2


def test_take_right_after_a_nack_gets_the_message(broker, probe):
    broker.queue("q").put(b"x")
    (first,) = probe.run(lambda client, then: client.broker.take("q", 1, then))

    def nack_and_take(client, then):
        first.nack("test")
        client.broker.take("q", 1, then)

    assert [each.attempt for each in probe.run(nack_and_take)] == [2]
