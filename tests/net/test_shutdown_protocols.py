"""Every protocol's listener stops by the same rules."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from typing import NamedTuple

import pytest
from websockets.frames import Frame, Opcode

from embedq import Broker
from embedq.net import TLS, NetLimits
from embedq_transports.mmqp import requests as mmqp
from embedq_transports.phpmq import wire as phpmq
from embedq_transports.sspq import wire as sspq
from embedq_transports.tmq import requests as tmq
from embedq_transports.tmq.frames import PING, PREAMBLE
from embedq_transports.tmq.wire import ClientWire
from tests.conformance.transport_suite import dial
from tests.interop.tmq_client import TmqClient
from tests.interop.zbus_client import _UPGRADE
from tests.net.client import context
from tests.net.stopping import (
    HOUR,
    UNREAD,
    UNSTORED,
    begin_stop,
    send_at_stop,
    stop,
)
from tests.platforms import needs, needs_reset
from tests.polling import wait_until

pytestmark = pytest.mark.usefixtures("set_quiet")

QUEUE = "q/1"
#: More than a few reads, and less than the socket buffers.
BODIES = [b"%0100d" % number for number in range(150)]
LIMITS = NetLimits(pending_puts=8, linger_s=0.01)


class Protocol(NamedTuple):
    """What a client sends: first, for each message, and repeatedly if it does not publish.

    `receipt` occurs in the output once for each stored message.
    """

    scheme: str
    query: str
    greeting: bytes
    put: Callable[[bytes], bytes]
    poll: bytes
    receipt: bytes | None = None


def phpmq_put(body):
    return phpmq.encode(phpmq.Publish(QUEUE.encode(), body), phpmq.Form())


def tmq_put(body, **options):
    return ClientWire().encode(tmq.push(b"q", 1, body, **options))


def websocket(body=None, **headers):
    text = json.dumps({"headers": headers, "body": body})
    return Frame(Opcode.TEXT, text.encode()).serialize(mask=True)


def http(body=b"", command=b"pub"):
    head = (
        b"POST / HTTP/1.1\r\nHost: localhost\r\ncmd: %b\r\nmq: q/1\r\nContent-Length: %d\r\n\r\n"
    )
    return head % (command, len(body)) + body


PHPMQ_ACK = phpmq.encode(phpmq.Ack(QUEUE.encode(), b"0" * 32), phpmq.Form())
TMQ_HELLO = PREAMBLE + ClientWire().encode(tmq.hello((("Client-Id", "till"),)))
PROTOCOLS = {
    "sspq": Protocol(
        "sspq",
        f"queue={QUEUE}",
        b"",
        lambda body: sspq.encode(sspq.Send(body, 3)),
        sspq.encode(sspq.Receive()),
    ),
    "phpmq": Protocol("phpmq", "", b"", phpmq_put, PHPMQ_ACK),
    "phpmq-receipts": Protocol("phpmq", "receipts=1", b"", phpmq_put, PHPMQ_ACK, b"H01"),
    "mmqp": Protocol(
        "mmqp",
        "",
        b"",
        lambda body: mmqp.encode_request(mmqp.Send(QUEUE, body, "main")),
        mmqp.encode_request(mmqp.Poll(QUEUE, 1)),
    ),
    "tmq": Protocol("tmq", "", TMQ_HELLO, tmq_put, ClientWire().encode(PING)),
    "tmq-receipts": Protocol(
        "tmq",
        "deliveries=stored",
        TMQ_HELLO,
        lambda body: tmq_put(body, message_id=b"push" + body[-3:], acknowledge=True),
        ClientWire().encode(tmq.pull(b"none", 1, message_id=b"pull")),
        b"push",
    ),
    "zbus-websocket": Protocol(
        "zbus",
        "",
        _UPGRADE,
        lambda body: websocket(body.decode(), cmd="pub", mq=QUEUE),
        websocket(cmd="take", mq=QUEUE, channel="default"),
        b"OK, PUB",
    ),
    "zbus-http": Protocol("zbus", "", b"", http, http(command=b"ping"), b"OK, PUB"),
}


@pytest.fixture(params=PROTOCOLS.values(), ids=PROTOCOLS.keys())
def protocol(request):
    return request.param


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def broker(path):
    """A broker on the system clock, because the sessions use timers."""
    with Broker(path, durability="normal") as broker:
        yield broker


def listen(broker, protocol, unix=None, **options):
    broker.queue(QUEUE, bytes).stats()
    place = "://127.0.0.1:0" if unix is None else f"+unix://{unix}"
    return broker.listen(f"{protocol.scheme}{place}?{protocol.query}", limits=LIMITS, **options)


def connect(listener, tls=None):
    client = dial(listener)
    if tls is not None:
        client = tls.wrap_socket(client, server_hostname="localhost")
    wait_until(lambda: listener.stats.accepted)
    return client


def burst(protocol, bodies=BODIES):
    return protocol.greeting + b"".join(map(protocol.put, bodies))


def read_all(client):
    return b"".join(iter(lambda: client.recv(1 << 16), b""))


def stored(broker):
    """Return the bodies without the quotes that zbus keeps around a JSON string."""
    return [each.body.strip(b'"') for each in broker.queue(QUEUE, bytes).peek(len(BODIES) + 1)]


@pytest.mark.parametrize(
    "way", ["tcp", "tls", "backlog", pytest.param("unix", marks=needs("Unix sockets"))]
)
def test_burst_is_stored_when_the_broker_stops(path, protocol, way, certs, stack, warnings):
    options = {"tls": {"tls": TLS(certs / "pair-1.pem")}, "unix": {"unix": f"{path}.s"}}
    with Broker(path, durability="normal", grace=HOUR) as broker:
        listener = listen(broker, protocol, **options.get(way, {}))
        tls = context(certs) if way == "tls" else None
        clients = [] if way == "backlog" else [stack.enter_context(connect(listener, tls))]

        def send():
            if not clients:
                clients.append(stack.enter_context(dial(listener)))
            clients[0].sendall(burst(protocol))

        send_at_stop(listener, send)
    with Broker(path) as broker:
        assert stored(broker) == BODIES
    output = read_all(clients[0])
    assert protocol.receipt is None or output.count(protocol.receipt) == len(BODIES)
    assert (listener.cut, warnings()) == (0, [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "role"), [("sspq", "client"), ("tmq", "client"), ("tmq", "host")]
)
def test_burst_is_stored_in_either_role(location, name, role, stack, warnings):
    protocol = PROTOCOLS[name]
    with Broker(location) as host:
        with Broker(location, grace=HOUR) as other:
            listener = listen(host if role == "host" else other, protocol)
            client = stack.enter_context(connect(listener))
            send_at_stop(listener, lambda: client.sendall(burst(protocol)))
        listener.close(HOUR)
        assert stored(host) == BODIES
    assert warnings() == []


def test_put_behind_other_requests_is_stored(broker, protocol, stack, warnings):
    listener = listen(broker, protocol)
    client = stack.enter_context(connect(listener))
    data = protocol.greeting + protocol.poll * 50 + protocol.put(b"last")
    stop(listener, lambda: client.sendall(data))
    assert (stored(broker), warnings()) == ([b"last"], [])


def test_client_that_keeps_polling_does_not_prolong_the_stop(
    broker, protocol, stack, warnings, set_quiet
):
    def poll():
        with suppress(OSError):
            while True:
                client.sendall(protocol.poll)
                with suppress(TimeoutError):  # not every protocol responds
                    if not client.recv(1 << 16):
                        return

    set_quiet(0.05)
    listener = listen(broker, protocol)
    pool = stack.enter_context(ThreadPoolExecutor(1))
    client = stack.enter_context(connect(listener))
    client.sendall(protocol.greeting + protocol.poll * 2)
    client.settimeout(0.002)
    pool.submit(poll)
    wait_until(lambda: listener.stats.bytes_in)
    inner = listener.inner
    stop(listener)
    assert (inner.cut, warnings()) == (0, [])


@needs_reset
def test_stop_does_not_wait_for_room(broker, protocol, stack, warnings, caplog):
    broker.queue(QUEUE, bytes, max_length=1).put(b"first")
    listener = listen(broker, protocol)
    client = stack.enter_context(connect(listener))
    data, inner = burst(protocol), listener.inner
    stop(listener, lambda: client.sendall(data))
    with pytest.raises(ConnectionError):
        read_all(client)
    assert (stored(broker), warnings(), inner.cut) == ([b"first"], [UNREAD, UNSTORED], 1)
    _, connections, unread, _ = caplog.records[0].args
    assert connections == 1
    assert len(data) - listener.stats.bytes_in <= unread < len(data)


@needs_reset
@pytest.mark.parametrize("name", sorted(PROTOCOLS.keys() - {"mmqp"}))  # MMQP sends an error
def test_incomplete_message_is_reset_and_logged(broker, name, stack, warnings):
    protocol = PROTOCOLS[name]
    listener = listen(broker, protocol)
    client = stack.enter_context(connect(listener))
    stop(listener, lambda: client.sendall(burst(protocol, [b"whole", b"cut"])[:-1]))
    with pytest.raises(ConnectionError):
        read_all(client)
    assert (stored(broker), warnings()) == ([b"whole"], [UNREAD])


def test_later_client_is_refused_while_a_publisher_continues(
    broker, protocol, stack, warnings, set_quiet
):
    set_quiet(HOUR)
    listener = listen(broker, protocol)
    client, last = stack.enter_context(connect(listener)), protocol.put(b"last")
    begin_stop(listener, lambda: client.sendall(burst(protocol, [b"first"]) + last[:-1]))
    with pytest.raises(ConnectionRefusedError):
        dial(listener)
    client.sendall(last[-1:])
    client.shutdown(socket.SHUT_WR)
    listener.close()
    assert (stored(broker), warnings()) == ([b"first", b"last"], [])


def test_route_queue_keeps_pushes_after_the_stop_has_disconnected_its_member(
    broker, stack, set_quiet
):
    set_quiet(HOUR)
    listener = broker.listen("tmq://127.0.0.1:0?status=route&create=1")
    member = stack.enter_context(closing(TmqClient(listener.address, "member")))
    member.join("q")
    (connection,) = listener.inner._site.connections
    connection.stream.last_read_at -= 2 * HOUR
    publisher = stack.enter_context(closing(TmqClient(listener.address, "publisher")))
    publisher.accepted()
    begin_stop(listener)
    wait_until(lambda: listener.stats.connections == 1)
    publisher.push("unjoined", 1, b"dropped")
    publisher.push("q", 1, b"kept")
    publisher.socket.shutdown(socket.SHUT_WR)
    listener.close()
    assert (stored(broker), broker.queue("unjoined/1").stats().length) == ([b"kept"], 0)


def test_unanswered_rpc_calls_do_not_prolong_the_stop(broker, stack, warnings, monkeypatch):
    monkeypatch.setattr("embedq.net.shutdown._STALL_S", 0.05)
    monkeypatch.setattr("embedq_transports.zbus.session._MAX_OUTSTANDING", 2)
    broker.queue(QUEUE, bytes).group("default", start="beginning")
    listener = broker.listen("zbus://127.0.0.1:0?call_timeout=1h")
    service, caller = (stack.enter_context(dial(listener)) for _ in range(2))
    service.sendall(_UPGRADE + websocket(cmd="sub", mq=QUEUE, channel="default", id="subscribed"))
    wait_until(lambda: b"subscribed" in service.recv(1 << 16, socket.MSG_PEEK))
    caller.sendall(3 * b"GET /q/1 HTTP/1.1\r\nHost: localhost\r\n\r\n")
    wait_until(lambda: broker.queue(QUEUE, bytes).stats().put == 2)
    stop(listener)
    assert warnings() == [UNREAD]
