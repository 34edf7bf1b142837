"""Transports written against release 0.1.0 keep working."""

from contextlib import closing

from embedq.net import TLS, Session, Site
from embedq.net.timers import Timer
from tests.net.client import Client
from tests.polling import wait_until


class ReleasedSession(Session):
    def __init__(self, connection):
        self.connection = connection
        connection.gathers = False

    def received(self, data):
        connection, broker = self.connection, self.connection.broker
        assert not any((connection.site.asks, connection.is_clogged, connection.coalesce_writes))
        assert isinstance(connection.later(60, connection.close), Timer)
        connection.hold(why="take")
        broker.call(
            lambda: broker.office.info("q"),
            lambda info: broker.take(info.name, most=broker.room, then=self.taken),
        )

    def taken(self, deliveries):
        for delivery in deliveries:
            self.connection.write(delivery.body, left=delivery.left)
        self.connection.unhold(why="take")

    def lost(self, cause):
        self.connection.site.faulty(self.connection, cause, "")


class ReleasedTransport:
    name, default_port, has_login = "released", 7777, False

    def open(self, site):
        return ReleasedSession


def test_transport_that_uses_released_names(broker):
    queue = broker.queue("q")
    queue.put(b"hello\n")
    listener = broker.listen("released://127.0.0.1:0", transport=ReleasedTransport())
    with closing(Client(listener)) as client:
        assert client.request("") == "hello"
    wait_until(lambda: queue.stats().stored == 0 and listener.stats.faults == {"end": 1})


def test_overrides_of_released_names_are_called(listen):
    causes = []

    class RecordingSite(Site):
        asks = True

        def left(self, connection, cause):
            super().left(connection, cause)
            causes.append(cause)

    listener = listen()
    listener.inner._site.__class__ = RecordingSite
    with closing(Client(listener)) as client:
        assert client.request("PUT q x") == "ERROR not_allowed"
    wait_until(lambda: causes == ["end"])
    assert listener.stats.connections == 0


def test_tls_subclass_may_override_asks():
    class PinnedTLS(TLS):
        asks = True

    assert PinnedTLS("cert.pem").requires_client_cert
