"""Backpressure in both directions, and lingering close."""

from __future__ import annotations

import socket
from collections.abc import Callable

import pytest

from embedq.net import Connection, NetLimits, Session, Site
from tests.conformance.transport_suite import dial, is_disconnected, reset
from tests.net.client import Client
from tests.net.lines import LinesSession, LinesTransport
from tests.polling import wait_until


class WritingSession(LinesSession):
    """Adds SEND (write chunks of the given sizes) and BYE (lingering close)."""

    def request(self, line: bytes) -> None:
        match line.split():
            case [b"SEND", *sizes]:
                for size in sizes:
                    self.connection.write(b"x" * int(size), self.on_written)
            case [b"BYE"]:
                self.reply("BYE")
                self.connection.finish("bye", linger=True)
            case _:
                super().request(line)

    def on_written(self, written: bool) -> None:  # noqa: FBT001  # a WriteCallback
        self.connection.site.count("left", str(written))


class WritingTransport(LinesTransport):
    def open(self, site: Site) -> Callable[[Connection], Session]:
        site.options.flag("create", default=True)
        return lambda connection: WritingSession(connection, create=True)


@pytest.fixture
def listen_writing(broker):
    def listen_writing(**limits: float):
        return broker.listen(
            "lines://127.0.0.1:0",
            transport=WritingTransport(),
            limits=NetLimits(**limits),
        )

    return listen_writing


@pytest.mark.parametrize(
    "limits",
    [
        {"pending_puts": 3},
        # Each put counts as 10 bytes of body and 64 of overhead, so the third reaches the limit.
        {"pending_bytes": 3 * 74},
    ],
    ids=str,
)
def test_reading_pauses_at_the_pending_put_limit(broker, listen, limits):
    full = broker.queue("full", bytes, max_length=1)
    full.put(b"in the way")
    listener = listen(**limits)
    client, other = Client(listener), Client(listener)
    client.socket.sendall(b"PUT full 123456789a\n" * 2)
    assert client.request("PUT q read").startswith("STORED")
    client.socket.sendall(b"PUT full 123456789b\n")
    read = len(b"PUT full 123456789a\n" * 3 + b"PUT q read\n")
    wait_until(lambda: listener.stats.bytes_in == read)
    client.socket.sendall(b"PUT q later\n")
    for number in range(1, 6):  # give the loop several chances to read
        assert other.request("PUT q x").startswith("STORED")
        assert listener.stats.bytes_in == read + number * len(b"PUT q x\n")
    with full.get(0):
        pass
    assert client.line().startswith("STORED")  # the first blocked put; reading resumes
    wait_until(lambda: broker.queue("q").stats().stored == 7)
    reset(client)  # after a graceful close, its blocked puts would delay the shutdown
    other.close()


def test_body_larger_than_pending_bytes_is_stored(listen):
    client = Client(listen(pending_bytes=1))
    for _ in range(3):
        assert client.request("PUT q " + "x" * 1_000).startswith("STORED")
    client.close()


def test_unsent_limit_may_be_exceeded_by_one_write(listen_writing):
    listener = listen_writing(unsent_most_bytes=1_000)
    client, other = Client(listener), Client(listener)
    client.socket.sendall(b"SEND 1000 50\n")
    got = b""
    while len(got) < 1_050:
        got += client.socket.recv(2_000)
    other.socket.sendall(b"SEND 1000 1 1\n")
    assert is_disconnected(other.socket)
    wait_until(lambda: listener.stats.connections == 1)
    assert listener.stats.closed == {"too_slow": 1}
    assert listener.stats.counts["left False"] >= 1
    assert client.request("PUT q x").startswith("STORED")
    client.close()
    other.close()


@pytest.mark.slow
def test_deliveries_pause_while_the_client_is_backpressured(broker, listen):
    body = b"b" * 8_000_000  # larger than any socket buffer
    for each in (body, b"next"):
        broker.queue("large").put(each)
    listener = listen(unsent_pause_bytes=2_000, unsent_most_bytes=1 << 30)
    client, other = Client(listener), Client(listener)
    client.socket.sendall(b"GET large\nGET large\n")
    assert client.socket.recv(1) == b"M"
    assert other.request("PUT q x").startswith("STORED")
    # The first client also requested the second message, but is not reading.
    other.socket.sendall(b"GET large\n")
    assert other.line().endswith(" next")
    rest = len(body)
    while rest > 0:
        rest -= len(client.socket.recv(1 << 20))
    client.close()
    other.close()


def test_lingering_close_times_out(listen_writing, clock):
    listener = listen_writing(linger_s=2)
    responsive, silent = Client(listener), Client(listener)
    for each in (responsive, silent):
        assert each.request("BYE") == "BYE"
        assert is_disconnected(each.socket)  # half-closed: the server still reads
        each.socket.sendall(b"PUT q too late\n")
    responsive.close()
    wait_until(lambda: listener.stats.connections == 1)
    clock.advance(1.9)
    listener.check_timeouts()
    assert listener.stats.connections == 1
    clock.advance(0.2)
    listener.check_timeouts()
    wait_until(lambda: listener.stats.connections == 0)
    assert listener.stats.closed == {"bye": 2}
    silent.close()


def test_no_linger_after_the_clients_eof(listen_writing):
    listener = listen_writing(linger_s=3_600)
    with dial(listener) as client:
        client.sendall(b"BYE\n")
        client.shutdown(socket.SHUT_WR)
        assert is_disconnected(client)
    wait_until(lambda: listener.stats.connections == 0)
