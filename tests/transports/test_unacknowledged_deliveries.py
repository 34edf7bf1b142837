"""A delivery without protocol acks is settled by the acknowledgement of the peer's TCP."""

from __future__ import annotations

import json
import math
import re
import socket
import struct
import threading
from contextlib import closing
from typing import NamedTuple

import pytest

from embedq.net import TLS, NetLimits
from embedq_transports.mmqp.requests import Poll, encode_request
from embedq_transports.tmq.frames import PREAMBLE
from tests.interop import tmq_client as tmq
from tests.net.client import context
from tests.net.conftest import certs  # noqa: F401
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.transports.zbus.websocket_frames import UPGRADE, frame

pytestmark = [needs("a readable TCP send queue"), pytest.mark.broker(virtual_time=True)]

QUEUE = "q/1"
#: More than the client's receive buffer, and less than the listener's send buffer.
LARGE = "<" + "x" * 30_000 + ">"
STALL_S = NetLimits().stall_s


class Consumer(NamedTuple):
    """A listener URL, and the bytes with which a new connection asks for a message."""

    url: str
    request: bytes


def http(cmd: str) -> bytes:
    headers = f"Host: localhost\r\ncmd: {cmd}\r\nmq: {QUEUE}\r\nchannel: default\r\n"
    return f"POST / HTTP/1.1\r\n{headers}Content-Length: 0\r\n\r\n".encode()


def websocket(**headers: object) -> bytes:
    return frame(json.dumps({"headers": {"mq": QUEUE, "channel": "default", **headers}}))


JOIN = (
    PREAMBLE
    + tmq.Frame(tmq.SERVER, tmq.HELLO, b"1", b"", body=b"CONNECT /\r\nClient-Type: t\r\n").bytes()
    + tmq.Frame(tmq.SERVER, tmq.JOIN, b"2", b"", b"q").bytes()
)
PULL = tmq.Frame(tmq.CHANNEL, 1, b"3", b"", b"q", wants_response=True).bytes()
ZBUS = "zbus://127.0.0.1:0"
CONSUMERS = {
    "MMQP poll": Consumer("mmqp://127.0.0.1:0", encode_request(Poll(QUEUE, 9))),
    "TMQ push": Consumer("tmq://127.0.0.1:0?acknowledge=0", JOIN),
    "TMQ pull": Consumer("tmq://127.0.0.1:0?acknowledge=0&status=pull", JOIN + PULL),
    "zbus HTTP take": Consumer(ZBUS, http(cmd="take")),
    "zbus HTTP sub": Consumer(ZBUS, http(cmd="sub")),
    "zbus WebSocket take": Consumer(ZBUS, UPGRADE + websocket(cmd="take")),
    "zbus WebSocket sub": Consumer(ZBUS, UPGRADE + websocket(cmd="sub")),
}


@pytest.fixture
def queue(broker):
    queue = broker.queue(QUEUE, str)
    queue.group("default", start="beginning")
    return queue


@pytest.fixture(params=CONSUMERS)
def consumer(request):
    return CONSUMERS[request.param]


@pytest.fixture(params=["plain", "tls"])
def serve(request, broker, certs):  # noqa: F811
    """Return a function that starts a listener, and returns it with a function that connects."""
    is_tls = request.param == "tls"

    def serve(url):
        listener = broker.listen(url, tls=TLS(certs / "pair-1.pem") if is_tls else None)

        def connect(data):
            sock = socket.socket()
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
            sock.settimeout(TIMEOUT_S)
            sock.connect(listener.address)
            if is_tls:
                sock = context(certs).wrap_socket(sock, server_hostname="localhost")
            sock.sendall(data)
            return sock

        return listener, connect

    return serve


def read_until(sock, mark: bytes) -> bytes:
    data = b""
    while mark not in data:
        part = sock.recv(65_536)
        assert part, data[:200]
        data += part
    return data


def read_to_end(sock) -> None:
    while sock.recv(65_536):
        pass


def wait_until_sent(listener) -> None:
    wait_until(lambda: listener.stats.bytes_out >= len(LARGE))


def assert_released(queue) -> None:
    (delivery,) = wait_until(lambda: queue.get_many(1, 0))
    assert (delivery.body, delivery.attempt) == (LARGE, 1)


def test_reset_releases_the_message(queue, consumer, serve):
    queue.put(LARGE)
    listener, connect = serve(consumer.url)
    with connect(consumer.request) as sock:
        wait_until_sent(listener)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert_released(queue)
    wait_until(lambda: listener.stats.connections == 0)


def test_reset_after_a_half_close_releases_the_message(queue, consumer, serve):
    queue.put(LARGE)
    listener, connect = serve(consumer.url)
    with connect(consumer.request) as sock:
        wait_until_sent(listener)
        socket.socket.shutdown(sock, socket.SHUT_WR)
        wait_until(lambda: not listener.inner._site.per_host)
    assert_released(queue)
    wait_until(lambda: listener.stats.connections == 0)


def test_client_that_half_closes_receives_the_message_once(queue, consumer, serve):
    queue.put(LARGE)
    listener, connect = serve(consumer.url)
    with connect(consumer.request) as sock:
        wait_until_sent(listener)
        socket.socket.shutdown(sock, socket.SHUT_WR)  # SSLSocket.shutdown would end decryption
        read_until(sock, b"x>")
        read_to_end(sock)
        wait_until(lambda: queue.stats().length == 0)


def test_client_that_reads_and_closes_gets_no_duplicate(queue, consumer, serve):
    _, connect = serve(consumer.url)
    for _ in range(3):
        queue.put("<small>")
        with connect(consumer.request) as sock:
            data = read_until(sock, b"<small>")
            while not data.endswith((b">", b"\0\0", b"}", b"]")):
                data += sock.recv(100)
        wait_until(lambda: queue.stats().length == 0)


def test_client_that_stops_reading_is_reset(queue, consumer, serve, clock):
    queue.put(LARGE)
    listener, connect = serve(consumer.url)
    with connect(consumer.request) as sock:
        wait_until_sent(listener)

        def is_cut():
            clock.advance(STALL_S / 10)
            listener.check_timeouts()
            return listener.stats.closed.get("stalled")

        wait_until(is_cut)
        assert_released(queue)
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)


def test_stop_waits_for_a_client_that_reads(queue, consumer, serve):
    queue.put(LARGE)
    listener, connect = serve(consumer.url)
    site = listener.inner._site
    with connect(consumer.request) as sock:
        wait_until_sent(listener)
        stopping = threading.Thread(target=listener.close)
        stopping.start()
        wait_until(lambda: all(each.cause for each in list(site.connections)))
        read_until(sock, b"x>")
        stopping.join()
    wait_until(lambda: queue.stats().length == 0)


def test_stop_keeps_waiting_while_the_client_reads(queue, serve, monkeypatch):
    monkeypatch.setattr("embedq.net.tcp_acks._STOP_TIMEOUT_S", 3_600)
    queue.put(LARGE)
    listener, connect = serve(CONSUMERS["TMQ push"].url)
    with connect(JOIN) as sock:
        wait_until_sent(listener)
        (acks,) = listener.inner._network.in_transit
        listener.inner.begin_drain(3_600)
        wait_until(lambda: acks._stop_at < math.inf)
        deadline = acks._stop_at
        read_until(sock, b"x>")
        listener.close()
    assert acks._stop_at > deadline


def test_stop_releases_the_message_of_a_client_that_does_not_read(
    queue, consumer, serve, monkeypatch
):
    monkeypatch.setattr("embedq.net.tcp_acks._STOP_TIMEOUT_S", 0.01)
    queue.put(LARGE)
    listener, connect = serve(consumer.url)
    with connect(consumer.request):
        wait_until_sent(listener)
        listener.close(grace=3_600)
        assert_released(queue)


def test_next_message_of_a_key_waits_for_the_acknowledgement(queue, consumer, serve):
    queue.put(LARGE, ordering_key="k")
    listener, connect = serve(consumer.url)
    with connect(consumer.request):
        wait_until_sent(listener)
        queue.put("second", ordering_key="k")
        assert queue.get_many(1, 0) == []
    assert_released(queue)


def test_pipelined_takes_return_the_messages_of_a_key_in_order(queue, serve):
    queue.put_many([f"<{number}>" for number in range(5)], ordering_key="k")
    _, connect = serve(ZBUS)
    with connect(5 * http(cmd="take")) as sock:
        found = re.findall(rb"<(\d)>", read_until(sock, b"<4>"))
    assert found == [b"0", b"1", b"2", b"3", b"4"]


def test_tmq_member_that_does_not_read_leaves_the_window_to_the_others(queue, serve):
    listener, connect = serve("tmq://127.0.0.1:0?acknowledge=0&status=roundrobin&window=1")
    queue.put(LARGE)
    with connect(JOIN):
        wait_until_sent(listener)
        join = tmq.Frame(tmq.SERVER, tmq.JOIN, b"joined", b"", b"q", wants_response=True)
        with connect(JOIN + join.bytes()) as reader:
            read_until(reader, b"joined")
            queue.put("<small>")
            read_until(reader, b"<small>")
    assert_released(queue)


@pytest.mark.parametrize("status", ["push", "roundrobin"])
def test_tmq_member_that_does_not_read_holds_a_bounded_number(queue, serve, status, monkeypatch):
    monkeypatch.setattr("embedq_transports.tmq.subscriptions._MAX_IN_TRANSIT", 3)
    _, connect = serve(f"tmq://127.0.0.1:0?acknowledge=0&status={status}&window=1")
    queue.put_many([LARGE, *(f"<{number}>" for number in range(1, 9))])
    with connect(JOIN):
        wait_until(lambda: queue.stats().groups[0].leased >= 3)
        with connect(JOIN) as reader:
            found = re.findall(rb"<(\d)>", read_until(reader, b"<8>"))
    assert found == [b"%d" % number for number in range(3, 9)]


@pytest.mark.parametrize("status", ["push", "roundrobin"])
def test_tmq_member_at_the_bound_gets_all_messages_in_order(queue, serve, status, monkeypatch):
    monkeypatch.setattr("embedq_transports.tmq.subscriptions._MAX_IN_TRANSIT", 3)
    _, connect = serve(f"tmq://127.0.0.1:0?acknowledge=0&status={status}&window=2")
    queue.put_many([LARGE, *(f"<{number}>" for number in range(50))])
    with connect(JOIN) as reader:
        wait_until(lambda: queue.stats().groups[0].leased >= 3)
        found = re.findall(rb"<(\d+)>", read_until(reader, b"<49>"))
    assert found == [b"%d" % number for number in range(50)]


def test_slow_tmq_first_acquirer_is_not_disconnected(broker, queue):
    listener = broker.listen("tmq://127.0.0.1:0?acknowledge=0&window=4")
    with closing(tmq.TmqClient(listener.address)) as first:
        first.update("q", 1, only_first_acquirer=True)
        first.join("q")
        with closing(tmq.TmqClient(listener.address)) as second:
            second.join("q")
            queue.put_many(["x" * (1 << 19)] * 40)
            for _ in range(40):
                first.message()
                assert queue.stats().groups[0].leased <= 2 * 4  # includes uncommitted acks


def test_mmqp_client_that_ignores_the_tls_close_gets_no_duplicate(broker, queue, certs):  # noqa: F811
    listener = broker.listen("mmqp://127.0.0.1:0", tls=TLS(certs / "pair-1.pem"))
    for _ in range(10):
        queue.put("<small>")
        sock = socket.create_connection(listener.address, TIMEOUT_S)
        with context(certs).wrap_socket(sock, server_hostname="localhost") as secure:
            secure.sendall(CONSUMERS["MMQP poll"].request)
            read_until(secure, b"<small>")
        wait_until(lambda: queue.stats().length == 0)


def test_unix_socket_acks_once_the_kernel_has_the_bytes(broker, queue, tmp_path):
    queue.put(LARGE[:1_000])
    listener = broker.listen(f"mmqp+unix://{tmp_path}/s")
    with closing(socket.socket(socket.AF_UNIX)) as sock:
        sock.connect(listener.address)
        sock.sendall(CONSUMERS["MMQP poll"].request)
        wait_until(lambda: queue.stats().length == 0)
