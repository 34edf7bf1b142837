"""A protocol can close or abort its connection from the callback of a write."""

from __future__ import annotations

import logging
import socket
from contextlib import closing, suppress

import pytest

from embedq.net import TLS
from tests.net.client import (
    Client,
    context,
)
from tests.net.lines import LinesSession
from tests.polling import wait_until

RESPONSE = bytes(1 << 20)


@pytest.fixture(params=["plain", "tls"])
def serve(request, listen, certs, monkeypatch, caplog):
    """Answer a request with `respond(connection)`, and return what the client receives."""

    def serve(respond):
        flushed = []

        def received(session, _data):
            stream = session.connection.stream
            stream._tcp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
            stream.coalesce_writes = False
            respond(session.connection)
            flushed.append(True)

        monkeypatch.setattr(LinesSession, "received", received)
        is_tls = request.param == "tls"
        listener = listen(tls=TLS(certs / "pair-1.pem") if is_tls else None)
        data = bytearray()
        with closing(Client(listener, context(certs) if is_tls else None)) as client:
            client.socket.sendall(b"\n")
            wait_until(lambda: flushed)
            with suppress(ConnectionError):
                while part := client.socket.recv(1 << 20):
                    data += part
        listener.close()
        assert [each for each in caplog.records if each.levelno >= logging.ERROR] == []
        assert sum(listener.stats.closed.values()) == 1
        return data

    return serve


@pytest.mark.parametrize("method", ["close", "abort", "finish"])
def test_callback_of_a_buffered_write_ends_the_connection(serve, method):
    results = []

    def respond(connection):
        def on_written(is_sent):
            results.append(is_sent)
            getattr(connection, method)("server")

        connection.write(RESPONSE, on_written)

    assert serve(respond) == RESPONSE
    assert results == [True]


def test_callback_aborts_a_stream_that_is_already_closing(serve):
    def respond(connection):
        connection.write(RESPONSE, lambda _: connection.abort("server"))
        connection.stream.close()

    assert serve(respond) == RESPONSE


def test_completed_write_succeeds_although_the_next_write_fails(serve):
    results = []

    def respond(connection):
        stream = connection.stream
        resume_writing = stream.resume_writing

        def fail_a_write():
            stream._tcp_socket.shutdown(socket.SHUT_WR)
            stream.write(b"x", results.append)

        def resume_with_a_failing_write():
            connection.site.soon(fail_a_write)
            resume_writing()

        stream.resume_writing = resume_with_a_failing_write
        stream.write(RESPONSE, results.append)

    assert serve(respond) == RESPONSE
    assert results == [True, False]
