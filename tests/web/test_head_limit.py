"""`embedq web` limits the URL and headers of each request."""

import asyncio
import re
import socket
from contextlib import contextmanager, suppress
from http.client import parse_headers

import pytest
import uvicorn
from starlette.responses import Response
from uvicorn.server import ServerState

from embedq import Broker
from embedq.web.server import HEAD_BYTES, configure
from tests.app.web_server import run_server
from tests.platforms import needs
from tests.processes import TIMEOUT_S

HOST = b"Host: localhost\r\n"


def request(padding=0, body=b""):
    head = b"HEAD /static/icon.svg HTTP/1.1\r\n%sContent-Length: %d\r\nX-Trace: %s\r\n\r\n"
    return head % (HOST, len(body), b"x" * padding) + body


@contextmanager
def connect(port):
    """Yield a function that sends data and returns the next status, or None after a reset."""

    def send(data):
        with suppress(ConnectionError):
            client.sendall(data)
            status = int(responses.readline().split()[1])
            parse_headers(responses)
            return status
        return None

    with (
        socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as client,
        client.makefile("rb") as responses,
    ):
        assert send(request()) == 200
        yield send


@pytest.mark.slow
@needs("fork")
def test_limit_applies_to_each_request(tmp_path):
    allowed, with_body = request(HEAD_BYTES - 200), request(body=bytes(2 * HEAD_BYTES))
    incomplete = request(2 * HEAD_BYTES).rstrip()
    with Broker(tmp_path / "shop.db"):
        pass
    with run_server(tmp_path, ["embedq", "web", "--port=PORT"]) as (_, port):
        with connect(port) as send:
            assert [send(each) for each in (allowed, with_body, allowed)] == [200] * 3
            assert [send(with_body + allowed + allowed), send(b""), send(b"")] == [200] * 3
            assert send(request(2 * HEAD_BYTES)) in {400, None}
        with connect(port) as send:  # Only an incomplete head is checked.
            padding = HEAD_BYTES + 1 - len(request())
            assert send(request(padding)) == 200
        for earlier in (request(), with_body):
            with connect(port) as send:
                assert send(earlier + incomplete[:100]) == 200
                assert send(incomplete[100:]) in {400, None}


def test_earlier_pipelined_requests_get_their_responses(monkeypatch):
    monkeypatch.setattr(uvicorn.Config, "configure_logging", lambda _: None)
    config = configure(Response())
    config.load()
    earlier, oversized = request() * 3, request(2 * HEAD_BYTES)

    async def exchange():
        server, client = socket.socketpair()
        reader, writer = await asyncio.open_connection(sock=client)
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
            lambda: config.http_protocol_class(config, ServerState(), {}), server
        )
        # All reads arrive before the application can respond.
        for data in (earlier + oversized[:100], oversized[100:-4]):
            transport.get_protocol().data_received(data)
        responses = await asyncio.wait_for(reader.read(), TIMEOUT_S)
        writer.close()
        return responses

    assert re.findall(rb"HTTP/1.1 (\d+)", asyncio.run(exchange())) == [b"200"] * 3 + [b"400"]
