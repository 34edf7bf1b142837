"""`embedq web` limits the trailer and the chunk extensions of a request."""

import asyncio
import re
import socket

import pytest
import uvicorn
from uvicorn.server import ServerState

from embedq.web.server import HEAD_BYTES, configure
from tests.processes import TIMEOUT_S

#: The size of asyncio's largest read.
READ_BYTES = 256 << 10
CHUNKED = b"Transfer-Encoding: chunked"
LAST_CHUNK = b"1\r\nx\r\n0\r\n"
TRAILER_LINE = b"X-Note: %s\r\n" % (b"a" * 1014)
OVERSIZED = {
    "many lines": LAST_CHUNK + TRAILER_LINE * 2048,
    "long value": LAST_CHUNK + b"X-Note: " + b"a" * 2 * HEAD_BYTES,
    "long name": LAST_CHUNK + b"a" * 2 * HEAD_BYTES,
    "first extension": b"1;note=" + b"a" * 2 * HEAD_BYTES,
    "last extension": b"1\r\nx\r\n0;note=" + b"a" * 2 * HEAD_BYTES,
}


class Exchange:
    """A connection whose reads the test determines, and the application that serves it."""

    def __init__(self):
        self.may_respond = asyncio.Event()
        self.may_respond.set()
        self.body_sizes = []

    def head(self, path=b"/", header=CHUNKED):
        return b"POST %s HTTP/1.1\r\nHost: localhost\r\n%s\r\n\r\n" % (path, header)

    def last_request(self):
        return self.head(header=b"Connection: close")

    async def application(self, scope, receive, send):
        """Read the body and respond. `/started` and `/complete` respond before they read."""
        start = {"type": "http.response.start", "status": 200}
        end = {"type": "http.response.body"}
        await self.may_respond.wait()
        if scope["path"] == "/complete":
            await send(start)
            await send(end)
        elif scope["path"] == "/started":
            await send(start)
            await self._read_body(receive)
            await send(end)
        else:
            await self._read_body(receive)
            await send(start)
            await send(end)

    async def _read_body(self, receive):
        size = 0
        while (message := await receive())["type"] == "http.request":
            size += len(message["body"])
            if not message["more_body"]:
                self.body_sizes.append(size)
                return

    async def __aenter__(self):
        config = configure(self.application)
        config.timeout_keep_alive = 2 * TIMEOUT_S
        config.load()
        self._state = ServerState()
        protocol = config.http_protocol_class(config, self._state, {})
        server, client = socket.socketpair()
        self._reader, self._writer = await asyncio.open_connection(sock=client)
        loop = asyncio.get_running_loop()
        self.transport, _ = await loop.connect_accepted_socket(lambda: protocol, server)
        return self

    async def __aexit__(self, *_):
        self.transport.close()
        self._writer.close()
        await asyncio.wait_for(asyncio.gather(*self._state.tasks), TIMEOUT_S)

    async def send(self, data, read_bytes=READ_BYTES):
        """Deliver data, and let the application run after each read."""
        for offset in range(0, len(data), read_bytes):
            if not self.transport.is_closing():
                self.transport.get_protocol().data_received(data[offset : offset + read_bytes])
                await asyncio.sleep(0)

    async def statuses(self):
        """Wait until the server closes the connection, and return the status of each response."""
        responses = await asyncio.wait_for(self._reader.read(), TIMEOUT_S)
        return [int(status) for status in re.findall(rb"HTTP/1.1 (\d+)", responses)]


@pytest.fixture
def exchange(caplog, monkeypatch):
    """The server must log no error."""
    monkeypatch.setattr(uvicorn.Config, "configure_logging", lambda _: None)
    yield Exchange()
    assert [each for each in caplog.get_records("call") if each.levelname == "ERROR"] == []


@pytest.mark.parametrize("kind", OVERSIZED)
def test_oversized_trailer_or_extension_is_refused(exchange, kind):
    async def main():
        async with exchange:
            await exchange.send(exchange.head() + OVERSIZED[kind])
            assert exchange.transport.is_closing()
            assert await exchange.statuses() == [400]

    asyncio.run(main())
    assert exchange.body_sizes == []


@pytest.mark.parametrize("path", [b"/complete", b"/started"])
def test_request_with_a_response_gets_no_second_one(exchange, path):
    async def main():
        async with exchange:
            await exchange.send(exchange.head(path) + OVERSIZED["many lines"])
            assert exchange.transport.is_closing()
            assert await exchange.statuses() == [200]

    asyncio.run(main())


def test_earlier_pipelined_requests_get_their_responses_before_the_refusal(exchange):
    async def main():
        async with exchange:
            exchange.may_respond.clear()
            earlier = exchange.head() + LAST_CHUNK + b"\r\n"
            await exchange.send(
                earlier * 2 + exchange.head(b"/complete") + OVERSIZED["many lines"]
            )
            exchange.may_respond.set()
            assert await exchange.statuses() == [200, 200, 400]

    asyncio.run(main())
    assert exchange.body_sizes == [1, 1]


@pytest.mark.parametrize("read_bytes", [READ_BYTES, 4099, 4 * HEAD_BYTES])
def test_limit_applies_to_each_part_of_each_request(exchange, read_bytes):
    padding, large = b"a" * (HEAD_BYTES - 200), bytes(2 * HEAD_BYTES)
    requests = [
        exchange.head(header=b"Content-Length: %d" % len(large)) + large,
        exchange.head() + b"%x\r\n%s\r\n0\r\n\r\n" % (len(large), large),
        exchange.head() + b"1;note=%s\r\nx\r\n" % padding[:1000] * 2000 + b"0\r\n\r\n",
        exchange.head(header=b"%s\r\nX-Note: %s" % (CHUNKED, padding))
        + b"1;note=%s\r\nx\r\n" % padding
        + b"0;note=%s\r\n" % padding
        + b"X-Note: %s\r\n\r\n" % padding,
        exchange.head() + LAST_CHUNK + TRAILER_LINE * 1000 + b"\r\n",
        exchange.last_request(),
    ]

    async def main():
        async with exchange:
            for request in requests:
                await exchange.send(request, read_bytes)
            assert await exchange.statuses() == [200] * len(requests)

    asyncio.run(main())
    assert exchange.body_sizes == [len(large), len(large), 2000, 1, 1, 0]
