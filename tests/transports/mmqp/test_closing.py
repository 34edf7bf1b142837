"""An MMQP connection closes gracefully only if everything it sent was stored."""

from __future__ import annotations

import socket
from contextlib import ExitStack

import pytest

from embedq.net import NetLimits
from embedq_transports.mmqp import MMQP
from embedq_transports.mmqp.requests import Poll, Send, encode_request
from tests.conformance.transport_suite import dial
from tests.interop.mmqp_client import Mack, messages
from tests.platforms import needs, needs_reset
from tests.polling import wait_until

#: The size of the first read from a connection.
FIRST_READ = 4_096
URL = "mmqp://127.0.0.1:0"
NEVER = "1h"


@pytest.fixture(params=["tcp", pytest.param("unix", marks=needs("Unix sockets"))])
def url(request, tmp_path):
    return "mmqp://127.0.0.1:0" if request.param == "tcp" else f"mmqp+unix://{tmp_path}/s"


def aligned() -> bytes:
    """Return a request whose repetitions end exactly at the server's read boundaries."""
    empty = encode_request(Send("orders", b"x", "mg1"))
    data = encode_request(Send("orders", b"x" * (64 - len(empty) + 1), "mg1"))
    assert FIRST_READ % len(data) == 0
    return data


@pytest.mark.parametrize("half_close", [True, False])
def test_large_write_is_stored_completely(orders, broker, url, half_close):
    # Reading pauses at a request boundary while more requests wait in the kernel.
    count, held = 600, FIRST_READ // 64
    limits = NetLimits(pending_puts=held)
    listener = broker.listen(url, transport=MMQP, limits=limits)
    with dial(listener) as sock:
        sock.sendall(aligned() * count)
        if half_close:
            sock.shutdown(socket.SHUT_WR)
        assert sock.recv(100) == b""
    assert orders.stats().length == count


def test_pipelining_client_may_send_more_within_the_quiet_time(orders, broker, url):
    listener = broker.listen(url, transport=MMQP, quiet=NEVER)
    request = Mack(("", 0)).request("orders", "hello", "main")
    with dial(listener) as sock:
        sock.sendall(2 * request)
        wait_until(lambda: orders.stats().length == 2)
        sock.sendall(request)
        wait_until(lambda: orders.stats().length == 3)
        sock.sendall(encode_request(Poll("orders", 9)))
        sock.shutdown(socket.SHUT_WR)  # a half-close ends the quiet time
        answer = b""
        while part := sock.recv(4_096):
            answer += part
    assert [each.body for each in messages(answer)] == ["hello"] * 3


def test_pipelining_client_is_closed_after_the_quiet_time(orders, broker, url):
    listener = broker.listen(url, transport=MMQP)
    with dial(listener) as sock:
        sock.sendall(9 * Mack(("", 0)).request("orders", "hello"))
        assert sock.recv(1) == b""
    assert orders.stats().length == 9


def test_one_request_is_closed_without_a_pause(orders, broker, url):
    listener = broker.listen(url, transport=MMQP, quiet=NEVER)
    with dial(listener) as sock:
        sock.sendall(Mack(("", 0)).request("orders", "hello"))
        assert sock.recv(1) == b""
    assert orders.stats().length == 1


def test_sends_after_the_listeners_eof_are_stored(orders, broker, url):
    listener = broker.listen(url, transport=MMQP)
    first, *later = (encode_request(Send("orders", b"%d" % number)) for number in range(4))
    with dial(listener) as sock:
        sock.sendall(first)
        assert sock.recv(1) == b""
        sock.sendall(later[0])
        wait_until(lambda: orders.stats().length == 2)
        sock.sendall(later[1] + later[2])
    wait_until(lambda: listener.stats.connections == 0)
    assert [each.body for each in orders.peek(9)] == [b"0", b"1", b"2", b"3"]


def test_poll_after_the_listeners_eof_takes_nothing(orders, broker, url):
    listener = broker.listen(url, transport=MMQP)
    request = Mack(("", 0)).request("orders", "hello")
    with dial(listener) as sock:
        sock.sendall(request)
        assert sock.recv(1) == b""
        sock.sendall(encode_request(Poll("orders", 9)) + request)
    wait_until(lambda: listener.stats.connections == 0)
    assert listener.stats.counts["late"] == 1
    assert orders.stats().length == 2


@needs_reset
@pytest.mark.parametrize(
    "late", [encode_request(Send("missing", b"x")), b"MMQP|9", b"GET / HTTP/1.1\r\n\r\n"]
)
def test_failure_after_the_listeners_eof_resets(orders, address, late):
    with socket.create_connection(address, 30) as sock:
        sock.sendall(Mack(address).request("orders", "hello"))
        assert sock.recv(1) == b""
        sock.sendall(late)
        wait_until(lambda: sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))


@needs_reset
def test_send_behind_other_input_causes_a_reset(orders, address):
    request = Mack(address).request("orders", "hello")
    assert Mack(address).ask(request + b"\n") == b""
    with pytest.raises((ConnectionResetError, ConnectionAbortedError)):
        Mack(address).ask(request + b"\n" + request)
    assert orders.stats().length == 2


@pytest.mark.broker(virtual_time=True)
def test_client_that_does_not_close_is_disconnected_only_on_a_busy_listener(orders, broker, clock):
    limits = NetLimits(connections=3)
    listener = broker.listen(URL, transport=MMQP, limits=limits)
    request = Mack(listener.address).request("orders", "hello")
    with dial(listener) as first:
        first.sendall(request)
        assert first.recv(1) == b""
        clock.advance(10 * limits.linger_s)
        listener.check_timeouts()
        first.sendall(request)
        wait_until(lambda: orders.stats().length == 2)
        with dial(listener):

            def has_closed():
                clock.advance(limits.linger_s / 4)
                listener.check_timeouts()
                return listener.stats.closed.get("end")

            wait_until(has_closed)


def test_shutdown_during_the_quiet_time_closes_gracefully(orders, broker):
    listener = broker.listen(
        "mmqp://127.0.0.1:0", transport=MMQP, quiet=NEVER, limits=NetLimits(linger_s=0.05)
    )
    with dial(listener) as sock:
        sock.sendall(2 * Mack(("", 0)).request("orders", "hello"))
        wait_until(lambda: orders.stats().length == 2)
        listener.close()
        assert sock.recv(1) == b""


@needs_reset
def test_shutdown_before_any_request_resets(broker):
    listener = broker.listen("mmqp://127.0.0.1:0", transport=MMQP)
    with dial(listener) as sock:
        wait_until(lambda: listener.stats.connections == 1)
        listener.close()
        with pytest.raises((ConnectionResetError, ConnectionAbortedError)):
            sock.recv(1)


def send_after_refusal(listener, request):
    """Send only after being refused, so that unread data cannot be what causes the reset."""
    with socket.create_connection(listener.address, 30) as sock:
        wait_until(lambda: listener.stats.refused)
        sock.sendall(request)
        return sock.recv(1)


@pytest.mark.parametrize("reason", ["connections", "connections_per_peer", "address"])
@needs_reset
def test_refused_connection_is_reset(broker, orders, reason):
    if reason == "address":
        listener = broker.listen(URL, transport=MMQP, allow=["10.0.0.0/8"])
    else:
        listener = broker.listen(URL, transport=MMQP, limits=NetLimits(**{reason: 1}))
    request = Mack(listener.address).request("orders", "hello")
    with ExitStack() as stack:
        if reason != "address":  # use up the limit
            stack.enter_context(socket.create_connection(listener.address, 30))
        with pytest.raises((ConnectionResetError, ConnectionAbortedError, BrokenPipeError)):
            send_after_refusal(listener, request)
    assert broker.queue("orders").stats().stored == 0
